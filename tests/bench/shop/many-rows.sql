-- 5,000 rows of about 170 bytes, such as an export.
SELECT id, repeat('x', 150) FROM customers WHERE id <= 5000;
