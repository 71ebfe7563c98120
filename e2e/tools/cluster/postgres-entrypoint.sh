# Starts PostgreSQL as its official image does: the first start creates the data directory, and runs the
# SQL in /docker-entrypoint-initdb.d without an open port. Only connections from other hosts need a password.
# shellcheck shell=sh
set -eu

if [ $# = 0 ]; then
    mkdir -p "$PGDATA" /var/run/postgresql
    chown 999 "$PGDATA" /var/run/postgresql
    exec setpriv --reuid 999 --regid 999 --clear-groups sh "$0" as-postgres
fi
if [ ! -s "$PGDATA/PG_VERSION" ]; then
    initdb --auth=trust --no-locale --encoding=UTF8 --no-sync
    echo 'host all all all scram-sha-256' >>"$PGDATA/pg_hba.conf"
    pg_ctl start --wait --options "-c listen_addresses=''"
    for script in /docker-entrypoint-initdb.d/*.sql; do
        psql --set ON_ERROR_STOP=1 --file "$script"
    done
    pg_ctl stop --wait
fi
exec postgres -h '*'
