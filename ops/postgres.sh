#!/bin/sh
# Starts PostgreSQL in compose.yaml, with its socket in FOLDER, which only this mesh's containers mount. It has no TCP
# port, so it needs no password. The first start creates the database `streammesh` in DATA, and an owner of that name.
set -eu
folder=${1:?usage: postgres.sh FOLDER DATA}
data=${2:?usage: postgres.sh FOLDER DATA}
: "${STREAMMESH_STORAGE_URL:?the agents would not use this database; run docker compose --env-file ops/postgres.env up}"
if [ ! -d "$data/main" ]; then
    rm -rf "$data/new" # the remains of an interrupted first start
    initdb --pgdata "$data/new" --username postgres --encoding UTF8 --no-locale --auth reject >/dev/null
    postgres --single -D "$data/new" -c exit_on_error=on postgres >/dev/null <<END
CREATE ROLE streammesh LOGIN
CREATE DATABASE streammesh OWNER streammesh
END
    printf 'local streammesh streammesh trust\nlocal all postgres peer\n' >"$data/new/pg_hba.conf"
    mv "$data/new" "$data/main"
fi
exec postgres -D "$data/main" -k "$folder" -c listen_addresses=
