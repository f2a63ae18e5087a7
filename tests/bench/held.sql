SELECT pg_sleep(:milliseconds / 1000.0);
