#!/bin/sh
# Starts a replica in compose.yaml. Only the first start sets --replicaof. Later, the sentinels choose the primary,
# because the original primary may have stale data after a long outage.
set -eu
[ -e appendonlydir ] || set -- "$@" --replicaof valkey 6379
exec sh "${0%/*}/valkey.sh" "$@"
