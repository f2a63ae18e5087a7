#!/bin/sh
# Starts pgbalancer. With --container, it writes its configuration from the environment variables and the mounted files,
# and then runs the scripts in /docker-entrypoint-initdb.d.
set -e
# Some deployments name the start script of pgpool-II as the first argument.
case ${1:-} in
*/run.sh | */start.sh) shift ;;
esac
# healthcheck.sh finds the supervisor by this file, wherever the configuration puts the pid file.
echo $$ >/opt/bitnami/pgpool/tmp/container.pid
# shellcheck disable=SC2086 # The variable holds several options.
exec pgbalancer --container=/opt/bitnami/pgpool/tmp ${PGPOOL_EXTRA_FLAGS:-} "$@"
