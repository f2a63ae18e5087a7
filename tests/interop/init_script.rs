//! Init scripts and systemd units: Debian's for pgpool-II, with only the program's path changed,
//! and those of pgbalancer.

use std::process::Command;

use crate::harness::balancer::{Conf, Program};
use crate::harness::{ports, process, shared, tools};

const SCRIPT: &str = "/etc/init.d/pgpool2";
const UNIT: &str = "/lib/systemd/system/pgpool2.service";
const OWN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/packaging");

/// Shell code that precedes each test. It mounts private copies of the directories that scripts and units
/// use, and kills what still runs at the end. `until_true` gives up after ten seconds.
const PRELUDE: &str = r#"
set -eu
CONF=/etc/pgpool2/pgpool.conf
PID_FILE=/var/run/postgresql/pgpool.pid
cat "$CONF" "$DIR/more.conf" >"$DIR/pgpool.conf"
mount -t tmpfs none /etc/pgpool2
cp "$DIR/pgpool.conf" "$CONF"
for place in /var/run/postgresql /var/log/postgresql; do
    mkdir -p "$place"
    mount -t tmpfs none "$place"
    chown postgres "$place"
done
until_true() {
    tries=0
    until "$@" >/dev/null 2>&1; do
        tries=$((tries + 1))
        [ $tries -lt 100 ] || { echo "timed out: $*"; exit 1; }
        sleep 0.1
    done
}
ask() { "$PSQL" -X -A -t -h 127.0.0.1 -p "$PORT" -U postgres -d postgres -c "$1"; }
shows() { [ "$(ask "PGPOOL SHOW $1")" = "$2" ]; }
not() { if "$@"; then return 1; fi; }
gone() { ! kill -0 "$1" 2>/dev/null; }
pid() { tr -d '\0' <"$PID_FILE"; }
trap 'kill -9 $(pid) 2>/dev/null || true' EXIT
# Replaces logger(1), to which script and unit pipe the output: saves its options and the output.
chmod 755 "$DIR/logger"
mount --bind "$DIR/logger" /usr/bin/logger
# Prints a setting of the unit, with the paths of program and configuration replaced by those of the test.
value() { sed -n "s#^$1=##p" "$unit" | sed "s#/usr/sbin/pg[a-z]*#$DIR/pgbalancer#; s#/etc/pgbalancer/pgbalancer.conf#$CONF#"; }
change() { echo "client_idle_limit = $1" >>"$CONF"; }
"#;

/// Runs a shell script after `PRELUDE` and checks that it reaches its last line.
fn run_script(script: &str) {
    crate::harness::tier::require_interop();
    crate::harness::tier::require_root();
    let Program::Pgbalancer(program) = Program::under_test() else { panic!("this test needs pgbalancer") };
    let dir = process::server_dir("init");
    let copy = dir.path().join("pgbalancer");
    std::fs::copy(program, &copy).unwrap();
    let port = ports::free();
    // Like Debian's own file, this one does not set directories for sockets and files.
    let conf =
        Conf::drop_in(shared()).set("port", &port.to_string()).set("pcp_port", &ports::free().to_string());
    process::write(&dir.path().join("more.conf"), conf.text());
    let logger = format!("#!/bin/sh\nexec >>{}/log\necho \"options: $*\"\nexec cat\n", dir.path().display());
    process::write(&dir.path().join("logger"), logger);
    let mut command = Command::new("unshare");
    command.args(["-m", "sh", "-c", &format!("{PRELUDE}{script}")]);
    command.env("DIR", dir.path()).env("PORT", port.to_string()).env("PSQL", tools::pg_bin().join("psql"));
    command.env("SCRIPT", SCRIPT).env("UNIT", UNIT).env("OWN", OWN);
    let ran = tools::run(&mut command);
    assert!(ran.ok && ran.out.trim_end().ends_with("the end"), "{}\n{}", ran.out, ran.err);
}

#[test]
fn debian_init_script_controls_pgbalancer() {
    run_script(
        r#"
sed "s#/usr/sbin/pgpool#$DIR/pgbalancer#" "$SCRIPT" >"$DIR/script"
init() { sh "$DIR/script" "$1"; }
not init status
init start
until_true ask "SELECT 1"
init status
change 77
init reload
until_true shows client_idle_limit 77s
old=$(pid)
init restart
until_true gone "$old"
until_true ask "SELECT 1"
[ "$(pid)" != "$old" ]
init try-restart
init force-reload
until_true ask "SELECT 1"
# Debug output is switched on by PGPOOL_LOG_DEBUG, and the script pipes the output to logger.
not grep -q DEBUG "$DIR/log"
echo PGPOOL_LOG_DEBUG=yes >"$DIR/default"
mount --bind "$DIR/default" /etc/default/pgpool2
init restart
until_true ask "SELECT 1"
until_true grep -q DEBUG "$DIR/log"
grep -q "^options: -t pgpool -p local0.info" "$DIR/log"
grep -q "successfully started" "$DIR/log"
old=$(pid)
init stop
until_true gone "$old"
not init status
init try-restart
[ ! -e "$PID_FILE" ]
[ ! -e "/var/run/postgresql/.s.PGSQL.$PORT" ]
echo the end
"#,
    );
}

#[test]
fn debian_systemd_unit_controls_pgbalancer() {
    // As systemd does: ExecStart as User, ExecReload as root with MAINPID, KillSignal to stop.
    run_script(
        r#"
unit="$UNIT"
user=$(value User)
setpriv --reuid "$user" --regid "$user" --init-groups $(value ExecStart) </dev/null >"$DIR/log" 2>&1 &
MAINPID=$!
until_true ask "SELECT 1"
change 77
eval "$(value ExecReload)"
until_true shows client_idle_limit 77s
kill -"$(value KillSignal | sed s/SIG//)" "$MAINPID"
wait "$MAINPID"
grep -q "system is shutdown" "$DIR/log"
echo the end
"#,
    );
}

#[test]
fn shipped_init_script_starts_reloads_upgrades_and_stops() {
    run_script(
        r#"
sed "s#^DAEMON=.*#DAEMON=$DIR/pgbalancer#; s#^CONFIG=.*#CONFIG=$CONF#; s#^PIDFILE=.*#PIDFILE=$PID_FILE#" \
    "$OWN/debian/pgbalancer.init" >"$DIR/script"
init() { sh "$DIR/script" "$1"; }
ends_with() { code=0; init "$1" || code=$?; [ $code = "$2" ]; }
ends_with status 3
ends_with reload 7
ends_with upgrade 7
ends_with try-restart 0
ends_with bogus 2
ends_with stop 0
# A stale file, whose number another process has got.
install -o postgres /dev/null "$PID_FILE"
sleep 60 >/dev/null 2>&1 &
other=$!
echo "$other" >"$PID_FILE"
ends_with status 1
ends_with reload 7
init start
kill "$other"
until_true ask "SELECT 1"
init status
init start
change 77
init reload
until_true shows client_idle_limit 77s
old=$(pid)
init upgrade
until_true gone "$old"
[ "$(pid)" != "$old" ]
ask "SELECT 1"
old=$(pid)
init restart
[ "$(pid)" != "$old" ]
until_true ask "SELECT 1"
grep -q "^options: -t pgbalancer -p local0.info" "$DIR/log"
until_true grep -q "upgrade: process .* has taken over" "$DIR/log"
old=$(pid)
init stop
gone "$old"
ends_with status 3
[ ! -e "$PID_FILE" ]
change wrong
ends_with start 6
echo the end
"#,
    );
}

#[test]
fn shipped_unit_starts_reloads_upgrades_and_stops() {
    // As systemd does: it waits for READY=1, and follows MAINPID.
    run_script(
        r#"
unit="$OWN/pgbalancer.service"
[ "$(value Type)" = notify ]
python3 - "$DIR/notify" "$DIR/heard" <<'END' &
import os, socket, sys
heard = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
heard.bind(sys.argv[1])
os.chmod(sys.argv[1], 0o777)
with open(sys.argv[2], "w", buffering=1) as file:
    while True:
        file.write(heard.recv(4096).decode() + "\n")
END
listener=$!
trap 'kill $listener; kill -9 $(pid) 2>/dev/null || true' EXIT
until_true test -S "$DIR/notify"
heard() { [ "$(grep -c "^$1" "$DIR/heard")" = "$2" ]; }
NOTIFY_SOCKET="$DIR/notify" setpriv --reuid "$(value User)" --regid "$(value User)" --init-groups \
    $(value ExecStart) </dev/null >"$DIR/log" 2>&1 &
MAINPID=$!
until_true heard READY=1 1
ask "SELECT 1"
change 77
eval "$(value ExecReload)"
until_true heard RELOADING=1 1
until_true shows client_idle_limit 77s
kill -USR2 "$MAINPID"
until_true heard MAINPID= 1
wait "$MAINPID"
MAINPID=$(sed -n 's/^MAINPID=//p' "$DIR/heard")
[ "$MAINPID" = "$(pid)" ]
ask "SELECT 1"
kill -"$(value KillSignal | sed s/SIG//)" "$MAINPID"
until_true heard STOPPING=1 1
until_true gone "$MAINPID"
[ ! -e "$PID_FILE" ]
echo the end
"#,
    );
}
