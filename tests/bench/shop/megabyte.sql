-- A value of 1 MB, such as a document.
\set c random(1, 50000)
SELECT repeat('x', 1000000) FROM customers WHERE id = :c;
