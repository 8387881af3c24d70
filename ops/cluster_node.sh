#!/bin/sh
# Starts one of the nine cluster nodes in compose.yaml. Initially, nodes 1 to 3 are primaries, with two replicas each.
# Agents read the addresses from the file `url`.
set -eu
folder=${1:?usage: cluster_node.sh FOLDER [OPTION OF valkey-server]...}
me=$(hostname)
printf 'redis+cluster://streammesh:%s@node-1,node-2,node-3,node-4,node-5,node-6?durability=%s&unconfirmed=wait\n' \
    "$(cat "$folder/password")" "${STREAMMESH_DURABILITY:-majority:2}" >"$folder/url.$me"
mv "$folder/url.$me" "$folder/url"
REDISCLI_AUTH=$(cat "$folder/servers")
export REDISCLI_AUTH
ask() { # NODE COMMAND...
    node=$1
    shift
    valkey-cli --no-auth-warning --user servers -h "$node" "$@" 2>&1
}
primary_of() { # NODE, which may have become a replica
    ask "$1" cluster nodes | awk '/myself/ { print ($4 == "-" ? $1 : $4) }'
}
join() {
    for number in "${me#node-}" 1 2 3 4 5 6 7 8 9; do # this node first
        until [ "$(ask "node-$number" ping)" = PONG ]; do sleep 0.2; done
        ask "$me" cluster meet "$(getent hosts "node-$number" | awk '{ print $1; exit }')" 6379
    done
    # Only a new node is a primary without slots.
    ask "$me" cluster nodes | awk '/myself,master/ && NF == 8 { new = 1 } END { exit !new }' || return 0
    case $me in
    node-1) ask "$me" cluster addslotsrange 0 5460 ;;
    node-2) ask "$me" cluster addslotsrange 5461 10922 ;;
    node-3) ask "$me" cluster addslotsrange 10923 16383 ;;
    *)
        until [ "$(ask "$me" cluster replicate "$(primary_of "node-$(((${me#node-} - 1) % 3 + 1))")")" = OK ]; do sleep 0.2; done
        ;;
    esac
}
join &
exec sh "${0%/*}/valkey.sh" "$@" --cluster-enabled yes --cluster-require-full-coverage no --cluster-node-timeout 2000
