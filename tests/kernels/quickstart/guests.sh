# shellcheck shell=bash
# Boots, controls and powers off the guests lb1, lb2 and lb3. Their clocks run in real time, because they exchange
# heartbeats with each other and with the router.

declare -A qemu_pid

address_of() { echo "192.0.2.1${1#lb}"; }
mac_of() { echo "52:54:00:00:00:1${1#lb}"; }

# Starts a guest. Its disk persists until the end of the run. `await GUEST` waits until it has booted.
power_on() { # GUEST
    local guest=$1 terminal=$work/$1
    if [ ! -e "$work/$guest.img" ]; then
        cp --sparse=always "$image/root.img" "$work/$guest.img"
        ip -n "$net-router" tuntap add "$guest" mode tap
        ip -n "$net-router" link set "$guest" master lan up
        mkfifo "$terminal.in"
        ln -s "$logs/$guest.log" "$terminal.out"
    else
        local log
        for log in "$logs/$guest"{,-console,-journal}.log; do mv "$log" "${log%.log}-before-power-off.log"; done
    fi
    : >"$logs/$guest.log"
    echo 0 >"$terminal.offset"
    local options=(
        root=/dev/vda console=ttyS0 quiet mitigations=off panic=-1 nowatchdog tsc=reliable cryptomgr.notests
        init_on_alloc=0 audit=0 apparmor=0 holdfast.test=shell "systemd.hostname=$guest"
        "address=$(address_of "$guest")/24" gateway=192.0.2.1
    )
    # AES and SHA instructions are slow to emulate, and so are wide vectors.
    ip netns exec "$net-router" qemu-system-x86_64 -nodefaults -no-user-config -display none -no-reboot \
        -machine q35,sata=off -accel tcg -cpu Nehalem -smp 1 -m 1500 \
        -kernel "$image/vmlinuz" -initrd "$work/initrd.img" -append "${options[*]}" \
        -drive "file=$work/$guest.img,format=raw,if=virtio,cache=unsafe" \
        -drive "file=$payload,format=raw,if=virtio,snapshot=on" \
        -serial "file:$logs/$guest-console.log" -serial "pipe:$terminal" -serial "file:$logs/$guest-journal.log" \
        -device virtio-rng-pci -netdev "tap,id=lan,ifname=$guest,script=no,downscript=no" \
        -device "virtio-net-pci,netdev=lan,romfile=,mac=$(mac_of "$guest")" &
    qemu_pid[$guest]=$!
}

power_off() { # GUEST
    kill -9 "${qemu_pid[$1]}"
    wait "${qemu_pid[$1]}" || true
    unset "qemu_pid[$1]"
}

# Types a command at a guest's terminal.
type_at() { # GUEST COMMAND
    stat -c %s "$logs/$1.log" >"$work/$1.offset"
    echo "$2" >"$work/$1.in"
}

# Prints what the guest's terminal has shown since the last command was typed.
output_of() { tail -c "+$(($(<"$work/$1.offset") + 1))" "$logs/$1.log" | tr -d '\r'; }

# Waits until the guest's command has ended, and returns its exit code. Answers questions as the page describes.
await() { # GUEST
    local text answered=
    while :; do
        text=$(output_of "$1")
        case ${text##*$'\n'} in
            '== exit '[0-9]*) return "${text##* }" ;;
            *'['[yY]/[nN]'] ') [ "$answered" = "$text" ] || echo y >"$work/$1.in"; answered=$text ;;
            *'Join token: ') [ "$answered" = "$text" ] || cat "$work/token" >"$work/$1.in"; answered=$text ;;
            *'nothing to create a new cluster: ') [ "$answered" = "$text" ] || echo >"$work/$1.in"; answered=$text ;;
        esac
        kill -0 "${qemu_pid[$1]}" || fail "$1 has stopped"
        sleep 0.5
    done
}

# Runs a command on several guests at the same time. A failure ends the run.
on() { # "GUEST ..." COMMAND
    local guest
    for guest in $1; do type_at "$guest" "$2"; done
    for guest in $1; do
        await "$guest" || fail "\`$2' failed on $guest: $(output_of "$guest" | grep . | tail -n 4 | paste -sd ' ')"
    done
}

# Each running guest adds its view to its log.
log_states() {
    local guest end=$((SECONDS + 20))
    for guest in "${!qemu_pid[@]}"; do type_at "$guest" "$status_command"; done
    for guest in "${!qemu_pid[@]}"; do
        until output_of "$guest" | grep -q '^== exit' || [ "$SECONDS" -ge "$end" ]; do sleep 1; done
    done
}

# A guest leaves nothing outside the run's folder.
remove_machines() { :; }
