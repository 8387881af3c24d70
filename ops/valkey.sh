#!/bin/sh
# Starts a Valkey of compose.yaml, with one user that may do what streammesh needs and no more. Its password is made up
# at the first start and handed on in files of a folder that only the containers of this mesh have: `password`, and `url`.
# The file `console-token` has the token of the web console. The gateways read `gateway-tokens` and `gateway-secret`.
# Another user, whose password agents cannot read, is for replicas, sentinels and the nodes of a cluster.
set -eu
folder=${1:?usage: valkey.sh FOLDER [OPTION OF valkey-server]...}
shift
random() { head -c 24 /dev/urandom | od -An -tx1 | tr -d ' \n'; }
umask 022 # agents are other users; the folder is theirs alone
if [ ! -s "$folder/url" ]; then
    (umask 077 && random >"$folder/servers")
    random >"$folder/password"
    printf 'redis://streammesh:%s@valkey:6379/0\n' "$(cat "$folder/password")" >"$folder/url.new"
    mv "$folder/url.new" "$folder/url"
fi
[ -s "$folder/console-token" ] || random >"$folder/console-token"
[ -s "$folder/gateway-tokens" ] || printf 'local %s\n' "$(random)" >"$folder/gateway-tokens"
[ -s "$folder/gateway-secret" ] || random >"$folder/gateway-secret"
# Not on the command line. FLUSHALL, CONFIG, DEBUG, SHUTDOWN, KEYS, MONITOR, ACL, REPLICAOF, MODULE … are no agent's.
exec valkey-server - "$@" <<END
user default off
user streammesh on >$(cat "$folder/password") ~* resetchannels -@all +@read +@write +@connection +@scripting -@dangerous -script|flush -script|kill -function +info +time +type +client|list +client|unblock +wait +role +cluster|slots +cluster|info
user servers on >$(cat "$folder/servers") resetchannels &__sentinel__:hello -@all +ping +info +role +psync +replconf +replicaof +slaveof +multi +exec +publish +subscribe +config|rewrite +client|setname +client|kill +script|kill +cluster
masteruser servers
masterauth $(cat "$folder/servers")
END
