# shellcheck shell=bash
# Runs the nodes as system containers with the guests' disks, because emulated processors are too slow for two kubelets
# and a cluster. Each node has its own namespaces and control groups, and cannot change the kernel's global settings.

declare -A init_pid
node_cgroups=()

address_of() { echo "192.0.2.1${1#lb}"; }
mac_of() { echo "52:54:00:00:00:1${1#lb}"; }

# Runs as the node's first process, in its new namespaces.
boot() { # NAME ROOT_DISK TEST_DISK FOLDER
    local type options source target setting hierarchies
    hierarchies=$(findmnt --raw --noheadings --types cgroup,cgroup2 --output FSTYPE,FS-OPTIONS,TARGET)
    hostname "$1"
    mount -o loop "$2" "$4"
    cd "$4"
    mkdir -p test
    mount -o loop "$3" test
    mount -t proc proc proc
    mount -t sysfs -o ro sysfs sys
    for target in run dev sys/fs/cgroup; do mount -t tmpfs tmpfs $target; done
    cp -a /dev/{null,zero,full,random,urandom,tty,kmsg,net,fd,stdin,stdout,stderr} dev
    while read -r type options target; do
        mkdir -p ".$target"
        mount -t "$type" -o "$options" "$type" ".$target"
    done <<<"$hierarchies"
    # The kubelet insists on these values.
    for setting in vm/{overcommit_memory=1,panic_on_oom=0} kernel/{panic=10,panic_on_oops=1} \
        kernel/keys/{root_maxkeys=1000000,root_maxbytes=25000000}; do
        source=$(mktemp -p run)
        echo "${setting#*=}" >"$source"
        mount --bind "$source" "proc/sys/${setting%=*}"
    done
    pivot_root . mnt
    hash -r
    umount --lazy /mnt
    mount --make-rshared /
    touch /run/booted
    while :; do sleep 3600 & wait; done
}

power_on() { # NODE
    local node=$1 hierarchy
    add_machine "$node" "$(address_of "$node")"
    ip -n "$net-$node" link set eth0 address "$(mac_of "$node")"
    cp --sparse=always "$image/root.img" "$work/$node.img"
    cp --sparse=always "$payload" "$work/$node-test.img"
    mkdir "$work/$node"
    for hierarchy in $(findmnt --raw --noheadings --types cgroup,cgroup2 --output TARGET); do
        mkdir "$hierarchy/$net-$node"
        node_cgroups+=("$hierarchy/$net-$node")
        # A control group of version 1 starts without processors and memory.
        [ ! -e "$hierarchy/cpuset.cpus" ] || cp "$hierarchy"/cpuset.{cpus,mems} "$hierarchy/$net-$node"
    done
    (
        join_cgroups "$node"
        exec nsenter --net="/run/netns/$net-$node" unshare --pid --mount --uts --ipc --cgroup --kill-child \
            bash -ec "$(declare -f boot); boot \"\$@\"" - "$node" "$work/$node"{.img,-test.img,}
    ) >>"$logs/$node.log" 2>&1 3>&- &
    eventually 10 pgrep --parent $!
    init_pid[$node]=$(<"$work/said")
    eventually 60 test -e "/proc/${init_pid[$node]}/root/run/booted"
}

join_cgroups() { # NODE
    local cgroup
    for cgroup in "${node_cgroups[@]}"; do
        [[ $cgroup != *-$1 ]] || echo "$BASHPID" >"$cgroup/cgroup.procs"
    done
}

# The node leaves the LAN first, so that its ending processes send nothing.
power_off() { # NODE
    ip -n "$net-router" link set "$1" nomaster
    kill -9 "${init_pid[$1]}"
    unset "init_pid[$1]"
}

run_on() ( # NODE COMMAND
    join_cgroups "$1"
    echo "$2"
    exec nsenter --target "${init_pid[$1]}" --all --root --wd env -i PATH=/usr/sbin:/usr/bin bash -c "$2" </dev/null 3>&-
) >>"$logs/$1.log" 2>&1

# Runs a command on several nodes. A failure ends the run.
on() { # "NODE ..." COMMAND
    local node
    for node in $1; do
        run_on "$node" "$2" || fail "\`$2' failed on $node: $(tail -n 4 "$logs/$node.log" | paste -sd ' ')"
    done
}

log_states() {
    local node
    for node in "${!init_pid[@]}"; do run_on "$node" "$status_command" || true; done
}

remove_machines() {
    local cgroup
    for cgroup in "${node_cgroups[@]}"; do
        timeout 30 sh -c 'until find "$0" -depth -type d -delete; do sleep 0.2; done' "$cgroup" || true
    done
}
