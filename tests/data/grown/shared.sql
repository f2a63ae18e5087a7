-- A grown application: the objects that all tenants share. tenant.sql has those of one tenant.
ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO PUBLIC;
ALTER DEFAULT PRIVILEGES GRANT ALL ON SEQUENCES TO PUBLIC;

CREATE EXTENSION citext;
CREATE EXTENSION hstore;
CREATE EXTENSION pgcrypto;
CREATE EXTENSION pg_trgm;

CREATE TYPE order_state AS ENUM ('open', 'paid', 'sent');
CREATE DOMAIN amount AS int CHECK (VALUE >= 0);
CREATE DOMAIN email AS citext CHECK (VALUE LIKE '%@%');

CREATE FUNCTION set_updated_at() RETURNS trigger LANGUAGE plpgsql AS
    $$BEGIN NEW.updated_at = now(); RETURN NEW; END$$;

-- No other object refers to this table.
CREATE TABLE countries (code text PRIMARY KEY, names hstore);

-- A foreign key without an action, and no triggers.
CREATE TABLE products (id int PRIMARY KEY);
CREATE TABLE prices (product int REFERENCES products);

-- Tenants by row security.
CREATE TABLE teams (id int PRIMARY KEY, name text, token bytea DEFAULT gen_random_bytes(8));
CREATE TABLE members (team int REFERENCES teams ON DELETE CASCADE ON UPDATE CASCADE, login name, UNIQUE (team, login));
CREATE TABLE documents (
    id int PRIMARY KEY,
    team int REFERENCES teams ON DELETE SET NULL ON UPDATE CASCADE,
    title text,
    updated_at timestamptz
);
CREATE INDEX ON documents USING gin (title gin_trgm_ops);
CREATE TRIGGER updated_at BEFORE INSERT OR UPDATE ON documents FOR EACH ROW EXECUTE FUNCTION set_updated_at();
ALTER TABLE documents ENABLE ROW LEVEL SECURITY;
CREATE POLICY of_members ON documents USING (team IN (SELECT team FROM members WHERE login = current_user));

CREATE FUNCTION is_member(int) RETURNS bool STABLE LANGUAGE sql AS
    'SELECT EXISTS (SELECT FROM public.members WHERE team = $1 AND login = current_user)';
CREATE TABLE notes (team int, body text);
ALTER TABLE notes ENABLE ROW LEVEL SECURITY;
CREATE POLICY of_members ON notes USING (is_member(team) OR team::text = current_setting('app.team', true));

-- Called in column notation: teams.member_count.
CREATE FUNCTION member_count(teams) RETURNS bigint STABLE LANGUAGE sql AS
    'SELECT count(*) FROM public.members WHERE team = $1.id';
CREATE PROCEDURE join_team(int, name) LANGUAGE plpgsql AS
    $$BEGIN INSERT INTO public.members VALUES ($1, $2) ON CONFLICT DO NOTHING; END$$;
CREATE VIEW team_sizes AS SELECT id, t.member_count AS size FROM teams t;

-- Partitions on two levels. Only one of them has a trigger.
CREATE TABLE visits (year int, team int) PARTITION BY RANGE (year);
CREATE TABLE visits_old PARTITION OF visits FOR VALUES FROM (MINVALUE) TO (2020);
CREATE TABLE visits_new PARTITION OF visits FOR VALUES FROM (2020) TO (MAXVALUE) PARTITION BY LIST (team);
CREATE TABLE visits_new_1 PARTITION OF visits_new FOR VALUES IN (1);
CREATE TABLE visits_new_rest PARTITION OF visits_new DEFAULT;
CREATE TABLE counters (n int);
CREATE FUNCTION next_number() RETURNS int LANGUAGE sql AS 'UPDATE public.counters SET n = n + 1 RETURNING n';
CREATE FUNCTION count_row() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN PERFORM public.next_number(); RETURN NULL; END$$;
CREATE TRIGGER count_row AFTER INSERT ON visits_new_1 FOR EACH ROW EXECUTE FUNCTION count_row();

-- Inheritance, a default that writes, and a rule.
CREATE TABLE payments (number int DEFAULT next_number(), total amount);
CREATE TABLE card_payments (card text) INHERITS (payments);
CREATE TABLE refunds (total amount);
CREATE RULE keep AS ON DELETE TO card_payments DO ALSO INSERT INTO refunds VALUES (OLD.total);
CREATE MATERIALIZED VIEW revenue AS SELECT sum(total) AS total FROM payments;
