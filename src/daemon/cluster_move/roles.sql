-- Roles and settings, each with its definition. The salt of a password counts: SCRAM keys of sessions depend on it.
SELECT 'role ' || oid::regrole,
       (rolsuper, rolinherit, rolcreaterole, rolcreatedb, rolcanlogin, rolreplication, rolbypassrls, rolconnlimit, rolvaliduntil,
        ARRAY(SELECT DISTINCT roleid::regrole::text COLLATE "C" FROM pg_auth_members WHERE member = r.oid ORDER BY 1))::text
FROM pg_authid r WHERE rolname !~ '^pg_'
UNION ALL
SELECT 'password of ' || oid::regrole, sha256(convert_to(rolpassword, 'UTF8'))::text FROM pg_authid WHERE rolpassword IS NOT NULL
UNION ALL
SELECT concat('setting ', split_part(setting, '=', 1), ' of ' || nullif(setrole, 0)::regrole, ' in database ' || datname), setting
FROM pg_db_role_setting LEFT JOIN pg_database d ON d.oid = setdatabase, unnest(setconfig) setting
