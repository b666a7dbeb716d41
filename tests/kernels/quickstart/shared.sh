# shellcheck shell=bash
# The steps of the run `shared`, whose guests also run firewalld and Docker with their default settings.

# Starts a web server in a container on each guest, with a published port.
start_containers() {
    step "start the containers"
    on "$guests" 'systemctl start firewalld docker && tar -C / -c bin/busybox | docker import - busybox'
    on "$guests" 'docker run -d --name web --restart always --stop-timeout 1 -p 8080:80 busybox /bin/busybox httpd -f -h /bin'
}

# Runs the commands for firewalld that `holdfast setup` has just printed.
open_firewall() { # GUEST
    local commands
    commands=$(output_of "$1" | grep -o 'firewall-cmd .*' | paste -sd ';') || fail "setup printed no command for firewalld"
    on "$1" "set -e; $commands"
}

# Checks that the containers work as backends and as clients.
containers_work() {
    local guest
    for guest in $guests; do
        eventually 120 inside client curl --silent --show-error --fail --noproxy '*' --max-time 20 -o /dev/null \
            "http://$vip:808${guest#lb}/busybox"
    done
    on "$guests" "docker exec web /bin/busybox wget -q -O - http://$vip/"
}

reload_neighbours() {
    local guest
    step "reload firewalld and Docker"
    for guest in $guests; do
        on lb1 "holdfast group add $guest && holdfast backend add $guest web $(address_of "$guest"):8080"
        on lb1 "holdfast listener add $guest --vip $vip --port 808${guest#lb} --group $guest"
    done
    containers_work
    start_download 40003
    on "$guests" 'firewall-cmd --reload && firewall-cmd --complete-reload && systemctl reload docker && systemctl restart docker'
    finish_download "the reloads of firewalld and Docker"
    containers_work
    settled lb1
}
