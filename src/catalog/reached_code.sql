-- All code that functions or relations may run. `left_state.rs` fills in the values in braces, removes these comments,
-- and qualifies each operator that has spaces around it. Qualified operators all have the same precedence.
--
-- Rows that lead to others:  call, read, write: the object `id`;  tree, rule: a stored expression or query.
-- Rows of the result:        source, expression: SQL text;  builtin, c, immutable, other, stateless, stateful: a function.
--
-- Stored expressions are searched as they are, because pg_get_expr() waits for locks on their tables. It is needed only
-- for the arguments of set_config(), which has the OID 2078. Objects of PostgreSQL have OIDs below 16384.
-- OFFSET 0 keeps the planner from scanning a whole catalog for each row.
WITH RECURSIVE reached (by_write, kind, id, name, body) AS (
    SELECT kind = 'write', kind::pg_catalog.text, id, ''::pg_catalog.name, ''::pg_catalog.text COLLATE pg_catalog."C"
    FROM ({roots}) AS roots (kind, id)
  UNION
    SELECT r.by_write, n.kind, n.id, n.name, n.body COLLATE pg_catalog."C" FROM reached r, LATERAL (
        SELECT CASE
                WHEN pg_catalog.concat(pronamespace::pg_catalog.regnamespace, '.', proname) ~ {stateful} THEN 'stateful'
                WHEN pg_catalog.concat(pronamespace::pg_catalog.regnamespace, '.', proname) ~ {stateless} THEN 'stateless'
                WHEN p.oid < 16384 OR lanname = 'internal' THEN 'builtin'
                WHEN lanname = 'sql' OR lanname = 'plpgsql' THEN 'source'
                WHEN lanname <> 'c' THEN 'other'
                WHEN provolatile = 'i' THEN 'immutable' ELSE 'c' END,
            CASE WHEN p.oid < 16384 THEN 0 ELSE p.oid END, proname,
            CASE WHEN p.oid < 16384 THEN '' WHEN lanname <> 'sql' AND lanname <> 'plpgsql' THEN probin
                WHEN prosrc = '' THEN pg_catalog.pg_get_functiondef(p.oid) ELSE prosrc END
        FROM pg_catalog.pg_proc p JOIN pg_catalog.pg_language l ON l.oid = prolang WHERE r.kind = 'call' AND p.oid = r.id
      -- The steps of an aggregate, and defaults of arguments.
      UNION ALL
        SELECT 'call', refobjid, '', '' FROM pg_catalog.pg_depend
        WHERE (r.kind = 'source' OR r.kind = 'builtin') AND classid = 1255 AND objid = r.id AND refclassid = 1255
      -- Each word of a source may be a name, in any schema.
      UNION ALL
        SELECT o.kind, o.id, '', '' FROM (
            SELECT pg_catalog.array_agg(DISTINCT word) FILTER (WHERE m[2] IS NOT NULL), pg_catalog.array_agg(DISTINCT word)
            FROM pg_catalog.unnest(ARRAY['([^][[:space:]"''(),.;:=<>+*/|%!$^&#@~?-]+)"?', '"([^"]+)"']) AS pattern,
                pg_catalog.regexp_matches(r.body, pg_catalog.concat(pattern, '([[:space:]]*[(])?'), 'g') AS m,
                pg_catalog.unnest(ARRAY[m[1], pg_catalog.lower(m[1])]::pg_catalog.name[]) AS word
        ) AS w (calls, words), LATERAL (
            SELECT 'call', oid FROM pg_catalog.pg_proc WHERE proname = ANY (calls)
          UNION ALL
            SELECT CASE WHEN words && '{insert,update,delete,merge,truncate,copy}' THEN 'write' ELSE 'read' END, oid
            FROM pg_catalog.pg_class WHERE relname = ANY (words) AND NOT oid < 16384 OFFSET 0
        ) AS o (kind, id) WHERE r.kind = 'source'
      -- Views, rules, policies, defaults, and constraints of tables and domains.
      UNION ALL
        SELECT CASE WHEN is_text THEN 'expression' ELSE e.kind END, 0,
            CASE WHEN is_text THEN (SELECT relname FROM pg_catalog.pg_class WHERE oid = r.id) ELSE '' END,
            CASE WHEN NOT is_text THEN tree::pg_catalog.text WHEN rule IS NULL THEN pg_catalog.pg_get_expr(tree, r.id)
                ELSE pg_catalog.pg_get_ruledef(rule) END
        FROM (
            SELECT CASE WHEN r.kind = 'write' THEN 'rule' ELSE 'tree' END, ev_action, oid FROM pg_catalog.pg_rewrite
            WHERE ev_class = r.id AND (r.kind = 'write' OR ev_type = '1')
          UNION ALL
            SELECT 'tree', tree, NULL FROM pg_catalog.pg_policy, LATERAL (VALUES (polqual), (polwithcheck)) AS v (tree)
            WHERE polrelid = r.id
          UNION ALL
            SELECT 'tree', adbin, NULL FROM pg_catalog.pg_attrdef WHERE r.kind = 'write' AND adrelid = r.id
          UNION ALL
            SELECT 'tree', conbin, NULL FROM pg_catalog.pg_constraint WHERE r.kind = 'write' AND conrelid = r.id
          UNION ALL
            SELECT 'tree', tree, NULL FROM pg_catalog.pg_attribute, LATERAL (
                SELECT conbin FROM pg_catalog.pg_constraint WHERE contypid = atttypid
              UNION ALL
                SELECT typdefaultbin FROM pg_catalog.pg_type WHERE oid = atttypid OFFSET 0
            ) AS d (tree) WHERE r.kind = 'write' AND attrelid = r.id AND NOT atttypid < 16384
        ) AS e (kind, tree, rule), pg_catalog.unnest(ARRAY[false, true]) AS is_text
        WHERE (r.kind = 'read' OR r.kind = 'write') AND (NOT is_text OR tree::pg_catalog.text ~ ':funcid 2078 ')
      UNION ALL
        SELECT CASE WHEN m[1] <> 'relid' THEN 'call' WHEN r.kind = 'rule' THEN 'write' ELSE 'read' END,
            m[2]::pg_catalog.oid, '', ''
        FROM pg_catalog.regexp_matches(r.body, '(funcid|fnoid|relid) ([0-9]+)', 'g') AS m
        WHERE r.kind = 'tree' OR r.kind = 'rule'
      -- Triggers. These functions of foreign keys write the other table: CASCADE, SET NULL, SET DEFAULT.
      UNION ALL
        SELECT CASE WHEN tgfoid < 16384 THEN 'write' ELSE 'call' END,
            CASE WHEN tgfoid < 16384 THEN tgconstrrelid ELSE tgfoid END, '', ''
        FROM pg_catalog.pg_trigger WHERE r.kind = 'write' AND tgrelid = r.id AND tgenabled <> 'D'
            AND (NOT tgfoid < 16384 OR tgfoid = ANY ('{1646,1647,1650,1651,1652,1653}'))
      UNION ALL
        SELECT 'tree', 0, '', tgqual::pg_catalog.text FROM pg_catalog.pg_trigger WHERE r.kind = 'write' AND tgrelid = r.id
      UNION ALL
        SELECT 'write', inhrelid, '', '' FROM pg_catalog.pg_inherits WHERE r.kind = 'write' AND inhparent = r.id
    ) AS n (kind, id, name, body)
)
SELECT pg_catalog.string_agg(DISTINCT pg_catalog.concat(by_write, ',', kind, ',',
    pg_catalog.encode(pg_catalog.convert_to(pg_catalog.concat(name, pg_catalog.chr(1), body), pg_catalog.getdatabaseencoding()), 'hex')), ' ')
FROM reached WHERE name <> ''
