# Built by scripts/packages, which sets SOURCE to the source directory with the built program.
Name: pgbalancer
Version: %{version}
Release: 1
Summary: Load balancer and connection pooler for PostgreSQL
License: PostgreSQL
Requires(pre): shadow-utils
Recommends: postgresql

# The program is built already.
%global debug_package %{nil}
%global _build_id_links none

%description
Clients connect to pgbalancer as to a PostgreSQL server. It sends writes to the
primary and balances reads over all servers. Clients stay connected if a server
fails. It replaces pgpool-II and reads the same configuration files.

%install
DESTDIR=%{buildroot} prefix=/usr $SOURCE/scripts/install
strip %{buildroot}/usr/sbin/pgbalancer
cd $SOURCE/packaging
install -D -m 644 debian/pgbalancer.logrotate %{buildroot}/etc/logrotate.d/pgbalancer
install -d -m 750 %{buildroot}/etc/pgbalancer
install -m 640 pgbalancer.conf pool_hba.conf %{buildroot}/etc/pgbalancer
echo pgbalancer:change-me >%{buildroot}/etc/pgbalancer/pool_passwd
touch %{buildroot}/etc/pgbalancer/pcp.conf

%files
/usr/bin/*
/usr/sbin/*
/usr/lib/systemd/system/*
/usr/lib/tmpfiles.d/*
/usr/share/*
%config(noreplace) /etc/logrotate.d/pgbalancer
%defattr(640, root, postgres, 750)
%dir /etc/pgbalancer
%config(noreplace) /etc/pgbalancer/*

%pre
getent group postgres >/dev/null || groupadd --system postgres
getent passwd postgres >/dev/null ||
    useradd --system --gid postgres --home-dir /var/lib/pgsql --shell /bin/bash postgres

%post
[ -d /run/systemd/system ] || exit 0
systemd-tmpfiles --create pgbalancer.conf
systemctl daemon-reload
# $1 is 1 at the first installation. Later the running service continues with the new program; its clients stay
# connected.
if [ "$1" -gt 1 ] && systemctl --quiet is-active pgbalancer; then
    systemctl kill --kill-whom=main --signal=USR2 pgbalancer
fi

%preun
# $1 is 0 at the removal of the last version.
if [ "$1" = 0 ] && [ -d /run/systemd/system ]; then
    systemctl --quiet disable --now pgbalancer
fi
