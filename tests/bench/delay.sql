-- Makes delayed_read.sql slow on one server: ALTER SYSTEM SET commit_delay = 100000 adds 100 ms there.
-- Before PostgreSQL 17, that command knows no custom parameters. This one has no other effect on a standby.
CREATE FUNCTION delay() RETURNS void STABLE LANGUAGE sql
    AS $$ SELECT pg_sleep(current_setting('commit_delay')::float / 1000000) $$;
