#!/bin/sh
# Starts a Valkey server in compose.yaml. The first start generates these files in FOLDER, which only this mesh's
# containers mount:
#
#   password, url                     for the user `streammesh`, which has only the permissions that streammesh needs
#   servers                           the password for replicas, sentinels and cluster nodes; agents cannot read it
#   console-token                     for the web console
#   gateway-tokens, gateway-secret    for the gateways
set -eu
folder=${1:?usage: valkey.sh FOLDER [OPTION OF valkey-server]...}
shift
random() { head -c 24 /dev/urandom | od -An -tx1 | tr -d ' \n'; }
umask 022 # agents run as other users and must read these files
if [ ! -s "$folder/url" ]; then
    (umask 077 && random >"$folder/servers")
    random >"$folder/password"
    printf 'redis://streammesh:%s@valkey:6379/0\n' "$(cat "$folder/password")" >"$folder/url.new"
    mv "$folder/url.new" "$folder/url"
fi
[ -s "$folder/console-token" ] || random >"$folder/console-token"
[ -s "$folder/gateway-tokens" ] || printf 'local %s\n' "$(random)" >"$folder/gateway-tokens"
[ -s "$folder/gateway-secret" ] || random >"$folder/gateway-secret"
# Pass the passwords on stdin, to keep them out of the process list.
# Agents may not run FLUSHALL, CONFIG, DEBUG, SHUTDOWN, KEYS, MONITOR, ACL, REPLICAOF, MODULE and the like.
exec valkey-server - "$@" <<END
user default off
user streammesh on >$(cat "$folder/password") ~* resetchannels -@all +@read +@write +@connection +@scripting -@dangerous -script|flush -script|kill -function +info +time +type +client|list +client|unblock +wait +role +cluster|slots +cluster|info
user servers on >$(cat "$folder/servers") resetchannels &__sentinel__:hello -@all +ping +info +role +psync +replconf +replicaof +slaveof +multi +exec +publish +subscribe +config|rewrite +client|setname +client|kill +script|kill +cluster
masteruser servers
masterauth $(cat "$folder/servers")
END
