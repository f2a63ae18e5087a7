#!/bin/sh
# Succeeds if pgbalancer has started, and the event loop of its supervisor is running.
#
# A failed check may restart the container, which would help neither if all client slots are taken nor if a server is down. So
# this script does not connect as a client. It cannot use /healthz either, because the REST API is off in most files of pgpool-II.
# A worker that hangs is replaced by the supervisor.
fail() {
    echo "pgbalancer $1"
    exit 1
}

# entrypoint.sh writes this file. It may be left over from an earlier run of the container.
pid=$(cat /opt/bitnami/pgpool/tmp/container.pid 2>/dev/null)
grep -qsx pgbalancer "/proc/${pid:-0}/comm" || fail 'is not running'

# lists_sigchld FIELD: true if that mask of signals in the status of the supervisor contains SIGCHLD.
lists_sigchld() {
    mask=$(sed -n "s/^$1:[[:space:]]*//p" "/proc/$pid/status") || fail 'has stopped'
    [ $((0x0$mask & 0x10000)) != 0 ]
}

# Once it has opened the ports, the supervisor blocks the signals that its event loop reads.
lists_sigchld SigBlk || fail 'has not finished its start'

# SIGCHLD only wakes the supervisor. The kernel lists the signal as pending until the event loop has read it.
kill -s CHLD "$pid" || fail 'cannot be reached: run this check as the user of the container'
for _ in $(seq 50); do
    lists_sigchld ShdPnd || exit 0
    sleep 0.1
done
fail 'has not responded for 5 seconds'
