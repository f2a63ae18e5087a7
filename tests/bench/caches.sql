-- The tables of caches.py. With its index, 212,000 accounts fill the 32 MB of one server's buffers.
CREATE FUNCTION pg_temp.create_accounts(name text, rows int) RETURNS void LANGUAGE plpgsql AS $$ BEGIN
    EXECUTE format('CREATE TABLE %I AS SELECT g AS id, 0 AS balance, ''''::char(84) AS filler FROM generate_series(1, %s) g', name, rows);
    EXECUTE format('ALTER TABLE %I ADD PRIMARY KEY (id)', name);
END $$;
SELECT pg_temp.create_accounts('accounts', 1060000), pg_temp.create_accounts('few_accounts', 160000);
SELECT pg_temp.create_accounts('accounts' || n, 88000) FROM generate_series(1, 6) n;
CREATE TABLE visits (account int);

-- The rows of 2,000 tenants are mixed in one table.
CREATE TABLE tickets AS SELECT g AS id, abs(hashint4(g / 3)) % 2000 AS tenant, g % 7 AS state, ''::char(200) AS body
    FROM generate_series(1, 600000) g;
CREATE INDEX ON tickets (tenant, id);

-- The tables of sysbench, 80 MB in all.
SELECT format('CREATE TABLE sbtest%s AS SELECT g AS id, abs(hashint4(g)) %% 20000 AS k, md5(g::text)::char(120) AS c, ''''::char(60) AS pad
    FROM generate_series(1, 20000) g', n), format('ALTER TABLE sbtest%s ADD PRIMARY KEY (id)', n), format('CREATE INDEX ON sbtest%s (k)', n)
    FROM generate_series(1, 16) n \gexec

-- A schema for each of 60 tenants, 80 MB in all. The invoices of a client are scattered over their table.
SELECT format('CREATE SCHEMA tenant%s', n), format('SET search_path = tenant%s', n),
    'CREATE TABLE clients AS SELECT g AS id, md5(g::text)::char(200) AS name FROM generate_series(1, 1500) g',
    'CREATE TABLE invoices AS SELECT g AS id, abs(hashint4(g)) % 1500 + 1 AS client_id, ''''::char(120) AS note FROM generate_series(1, 4500) g',
    'ALTER TABLE clients ADD PRIMARY KEY (id)', 'ALTER TABLE invoices ADD PRIMARY KEY (id)', 'CREATE INDEX ON invoices (client_id)'
    FROM generate_series(1, 60) n \gexec
RESET search_path;
