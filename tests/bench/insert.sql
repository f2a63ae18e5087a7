\set account random(1, 500000)
INSERT INTO events(account, note) VALUES (:account, 'signed in') RETURNING id;
