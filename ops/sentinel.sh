#!/bin/sh
# Starts a sentinel in compose.yaml. It monitors the servers under the name `mesh`, and stores the current primary in
# its folder. Agents read its address from the file `url`.
set -eu
folder=${1:?usage: sentinel.sh FOLDER}
password=$(cat "$folder/password")
servers=$(cat "$folder/servers")
printf 'redis+sentinel://streammesh:%s@sentinel-1,sentinel-2,sentinel-3/mesh?sentinel_username=streammesh&sentinel_password=%s&durability=%s&unconfirmed=wait\n' \
    "$password" "$password" "${STREAMMESH_DURABILITY:-majority:2}" >"$folder/url.$(hostname)"
mv "$folder/url.$(hostname)" "$folder/url"
umask 077
if [ ! -s sentinel.conf ]; then
    cat >sentinel.conf <<END
sentinel monitor mesh $(getent hosts valkey | awk '{ print $1; exit }') 6379 2
sentinel down-after-milliseconds mesh 2000
sentinel failover-timeout mesh 6000
END
fi
# The passwords are generated again after all containers have stopped.
grep -v -e '^user ' -e '^sentinel auth-' -e '^sentinel sentinel-' sentinel.conf >sentinel.new || true
cat >>sentinel.new <<END
user default off
user streammesh on >$password resetchannels -@all +@connection +sentinel|master +sentinel|get-master-addr-by-name +sentinel|replicas +sentinel|sentinels
user servers on >$servers allchannels +@all
sentinel auth-user mesh servers
sentinel auth-pass mesh $servers
sentinel sentinel-user servers
sentinel sentinel-pass $servers
END
mv sentinel.new sentinel.conf
exec valkey-server "$PWD/sentinel.conf" --sentinel
