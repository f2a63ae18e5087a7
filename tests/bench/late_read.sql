\if :is_quiet
\sleep 2 s
\set is_quiet 0
\endif
\set aid random(1, 100000)
SELECT abalance FROM pgbench_accounts WHERE aid = :aid;
