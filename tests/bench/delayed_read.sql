\set aid random(1, 100000)
SELECT abalance, delay() FROM pgbench_accounts WHERE aid = :aid;
