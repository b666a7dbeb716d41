#!/usr/bin/env bash
# Replaces systemctl and journalctl in a namespace, where systemd cannot run. It runs the commands of the real units
# and their drop-ins, with their environment files. The tests on real kernels use systemd itself.
set -euo pipefail
if [ "${0##*/}" = journalctl ]; then exec cat "/var/log/$2.log"; fi
verb=$1 unit=${2:-}
pid_file=/run/$unit.pid log=/var/log/$unit.log

values() {
    cat {/lib,/etc}/systemd/system/"$unit".service{,.d/*.conf} 2>/dev/null | sed -n "s/^$1=//p" || true
}
is_active() {
    [ -e "/run/$unit.done" ] || { [ -e "$pid_file" ] && grep -qs '^State:.[^Z]' "/proc/$(<"$pid_file")/status"; }
}
is_ready() {
    case $unit in
        bird) birdc show status ;;
        holdfast-proxy) [ -s /var/lib/holdfast-proxy/pid ] ;;
        *) grep -q "$unit is running" "$log" ;;
    esac
} >/dev/null 2>&1
stop() {
    rm -f "/run/$unit.done"
    if is_active; then
        kill "$(<"$pid_file")"
        # The other threads keep the process's files open after the main thread has become a zombie.
        while grep -qs '^State:.[^Z]' "/proc/$(<"$pid_file")"/task/*/status; do sleep 0.05; done
    fi
}
start() {
    local file command
    # As in systemd, a variable that is not set is empty.
    set -a +u
    for file in $(values EnvironmentFile); do
        # shellcheck disable=SC1090
        [ ! -e "${file#-}" ] || . "${file#-}"
    done
    set +a
    while read -r command; do
        eval "${command#"${command%%/*}"}" || [[ $command == -* ]]
    done < <(values ExecStartPre) >"$log" 2>&1
    command=$(values ExecStart)
    [ -n "$command" ] || { echo "Unit $unit.service not found." >&2; exit 5; }
    if [ "$(values Type)" = oneshot ]; then
        eval "$command" >>"$log" 2>&1
        touch "/run/$unit.done"
        return
    fi
    # As in systemd, a service does not receive the hang-up of the caller's terminal.
    eval "exec setsid $command" >>"$log" 2>&1 </dev/null &
    echo $! >"$pid_file"
    until is_ready; do
        is_active || { echo "Job for $unit.service failed." >&2; exit 1; }
        sleep 0.05
    done
}

case $verb in is-*) ;; *) echo "$*" >>/var/log/systemctl.log ;; esac
case $verb in
    daemon-reload) ;;
    enable) for unit in "${@:2}"; do touch "/run/$unit.enabled"; done ;;
    is-enabled) [ -e "/run/$unit.enabled" ] ;;
    is-active) is_active ;;
    stop) stop ;;
    restart) stop; start ;;
    try-restart) if is_active; then stop; start; fi ;;
    reload) eval "$(values ExecReload)" ;;
    *) echo "systemctl $verb is not supported here" >&2; exit 2 ;;
esac
