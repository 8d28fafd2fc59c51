#!/bin/sh
# Written by `gridctl deploy systemd`. Run it as root: it installs the unit below, starts it, and waits
# until it answers. Repeating it is harmless. On a node, its arguments go to `gridagent join`.
set -eu

# SETTINGS

fail() {
    printf '%s: %s\n' "$name" "$1" >&2
    exit 1
}

as_user() {
    if [ "$(id -u)" = "$(id -u "$user")" ]; then "$@"; else runuser -u "$(id -un "$user")" -- "$@"; fi
}

enrol() {
    [ -d "$agent_home" ] || install -d -m 700 -o "$user" "$agent_home"
    [ "$(stat -L -c %u "$agent_home")" = "$(id -u "$user")" ] ||
        fail "$agent_home does not belong to $user: chown -R it, or choose another --agent-user"
    certificate=$agent_home/trust/node.crt
    if [ -n "$token" ]; then
        before=$(cat "$certificate" 2>/dev/null || true)
        # Through a pipe: every user can read a command line.
        printf '%s\n' "$token" | as_user "$python" -m gridagent join --home "$agent_home" "$@" -
        [ "$before" = "$(cat "$certificate")" ] || verb=restart
    fi
    [ -e "$certificate" ] ||
        fail "this node is not enrolled: run gridagent join, or write this script again with --nodes"
}

wait_for_answer() {
    deadline=$(($(date +%s) + 90))
    until said=$(status 2>&1) && systemctl is-active --quiet "$name"; do
        [ "$(date +%s)" -lt "$deadline" ] || fail "the service did not come up; see journalctl -u $name. $said"
        sleep 1
    done
}

main() {
    cd /
    umask 022
    folder=${DESTDIR:-}/etc/systemd/system verb=start
    [ -w "$folder" ] || fail "cannot write to $folder: run this as root, on a machine with systemd"
    systemctl show --property Version >/dev/null || fail "systemd is not running on this machine"
    id "$user" >/dev/null 2>&1 || fail "this machine has no user $user"
    as_user "$python" -c "import $name" 2>/dev/null ||
        fail "$user cannot run $name with $python: install it there${agent_home:+, or set --agent-python}"
    [ -z "$agent_home" ] || enrol "$@"
    if ! printf %s "$unit" | cmp -s - "$folder/$name.service"; then
        printf %s "$unit" >"$folder/$name.new"
        mv "$folder/$name.new" "$folder/$name.service"
        verb=restart
    fi
    # Only when needed: both reload systemd, which can cost a container its GPUs.
    systemctl is-enabled --quiet "$name" || systemctl enable --quiet "$name"
    [ $verb = start ] || systemctl daemon-reload
    systemctl $verb "$name"
    wait_for_answer
    if [ $verb = start ]; then echo "$name: running, unchanged"; else echo "$name: installed and running"; fi
}

# Last, so that half a script does nothing. The script itself may be on stdin.
main "$@" </dev/null
