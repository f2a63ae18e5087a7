SET TimeZone = 'Europe/Paris';
SELECT n FROM t;
