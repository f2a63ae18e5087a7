-- The schema of one tenant. All tenants use the same names. The name of the schema replaces ":tenant".
CREATE SCHEMA :tenant;
GRANT USAGE ON SCHEMA :tenant TO PUBLIC;

CREATE TABLE :tenant.customers (id int PRIMARY KEY, address email, updated_at timestamptz);
CREATE TABLE :tenant.orders (
    id int PRIMARY KEY,
    customer int REFERENCES :tenant.customers ON DELETE CASCADE,
    state order_state DEFAULT 'open'
);
CREATE TABLE :tenant.items (
    order_id int REFERENCES :tenant.orders ON DELETE CASCADE DEFERRABLE INITIALLY DEFERRED,
    price amount
);
CREATE TABLE :tenant.audit_log (id bigserial, action name, at timestamptz DEFAULT now());
CREATE VIEW :tenant.open_orders AS SELECT id, customer FROM :tenant.orders WHERE state = 'open';

CREATE FUNCTION :tenant.audit() RETURNS trigger LANGUAGE plpgsql SET search_path = :tenant AS
    $$BEGIN INSERT INTO audit_log (action) VALUES (TG_OP); RETURN NULL; END$$;
CREATE TRIGGER audit AFTER INSERT OR UPDATE OR DELETE ON :tenant.orders FOR EACH ROW EXECUTE FUNCTION :tenant.audit();
CREATE TRIGGER updated_at BEFORE INSERT OR UPDATE ON :tenant.customers FOR EACH ROW EXECUTE FUNCTION set_updated_at();

CREATE FUNCTION :tenant.turnover() RETURNS bigint STABLE LANGUAGE sql SET search_path = :tenant AS
    'SELECT sum(price) FROM items';
