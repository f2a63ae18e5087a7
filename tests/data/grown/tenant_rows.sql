-- Gives the tables of tenant.sql their first rows, or restores them.
DELETE FROM :tenant.customers;
INSERT INTO :tenant.customers VALUES (1, 'ann@:tenant'), (2, 'ben@:tenant');
INSERT INTO :tenant.orders VALUES (1, 1, 'open'), (2, 2, 'paid');
INSERT INTO :tenant.items VALUES (1, 10), (1, 20), (2, 30);
DELETE FROM :tenant.audit_log;
