# Built by scripts/packages, which sets SOURCE to the source directory with the built program.
Name: pgbalancer
Version: %{version}
Release: 1
Summary: Load balancer and connection pooler for PostgreSQL
License: PostgreSQL
# rpmbuild adds the libraries of the program, with the versions of their symbols.
Requires(pre): shadow-utils
Requires(post): coreutils, grep, sed, systemd
Requires(preun): systemd
Requires(postun): systemd
# For the sample scripts, pkill in the rotation of the log, and kill in the unit.
Requires: bash, diffutils, procps-ng, systemd, util-linux
Recommends: ca-certificates, logrotate, postgresql

# The program is built already.
%global debug_package %{nil}
%global _build_id_links none
# Compressed manual pages would have the names of those of pgpool-II.
%global __brp_compress %{nil}

%description
Clients connect to pgbalancer as to a PostgreSQL server. It sends writes to the
primary and balances reads over all servers. Idle clients stay connected if a server
fails. It replaces pgpool-II and reads the same configuration files.

%install
DESTDIR=%{buildroot} prefix=/usr $SOURCE/scripts/install
strip %{buildroot}/usr/sbin/pgbalancer
cd $SOURCE/packaging
install -D -m 644 ../COPYING %{buildroot}/usr/share/licenses/pgbalancer/COPYING
install -m 755 replace-program %{buildroot}/usr/share/pgbalancer
# The mode that the RPMs of PostgreSQL give to the directory of the sockets.
sed -i 's/ 2775 / 0755 /' %{buildroot}/usr/lib/tmpfiles.d/pgbalancer.conf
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
/usr/share/pgbalancer
/usr/share/man/man?/*
/usr/share/bash-completion/completions/*
/usr/share/fish/vendor_completions.d/*
/usr/share/zsh/site-functions/*
%license /usr/share/licenses/pgbalancer
%config(noreplace) /etc/logrotate.d/pgbalancer
%defattr(640, root, postgres, 750)
%dir /etc/pgbalancer
%config(noreplace) /etc/pgbalancer/*

%pre
# The RPMs of PostgreSQL use the ID 26, but keep an existing user.
getent group postgres >/dev/null || groupadd --system $(getent group 26 >/dev/null || echo --gid 26) postgres
getent passwd postgres >/dev/null ||
    useradd --system $(getent passwd 26 >/dev/null || echo --uid 26) --gid postgres --home-dir /var/lib/pgsql --shell /bin/bash postgres

%post
systemd-tmpfiles --create pgbalancer.conf
/usr/share/pgbalancer/replace-program pgbalancer

%preun
# $1 is 0 at the removal of the last version.
if [ "$1" = 0 ] && [ -d /run/systemd/system ]; then
    systemctl --quiet disable --now pgbalancer
fi

%postun
[ ! -d /run/systemd/system ] || systemctl daemon-reload
