-- The functions of pgpool-II's extension pgpool_recovery (version 1.4) in PL/pgSQL: the database hosts need
-- no compiled library.
--
--     psql -1 -v ON_ERROR_STOP=1 -f pgpool_recovery.sql template1
--
-- or, after ./install, CREATE EXTENSION pgpool_recovery. Signatures, results and arguments of the scripts are
-- the same as with the C functions. Like these, the functions are for superusers, since they run programs on
-- the database host: EXECUTE is revoked from PUBLIC, and COPY … TO PROGRAM requires a superuser or a member
-- of pg_execute_server_program.
--
-- Each word of a command is put in single quotes for the shell. No literal here contains a backslash, so the
-- quoting is correct with both values of standard_conforming_strings. COPY waits for the program itself, but
-- not for its background processes; its output goes to the server's log.

DO $install$
DECLARE
    -- Parameters of a recovery stage. Older versions of pgpool-II pass only the first ones.
    parameters CONSTANT text[] := ARRAY['script_name text', 'remote_host text', 'remote_data_directory text',
        'primary_port text', 'remote_node integer', 'remote_port text', 'primary_host text'];
    arguments CONSTANT text[] := ARRAY['data_directory', 'remote_host', 'remote_data_directory',
        'primary_port', 'remote_node::text', 'remote_port', 'primary_host'];
    -- 1: name of the function, 2: its parameters, 3: name of the script, 4: arguments of the script.
    template CONSTANT text := $template$
        CREATE FUNCTION %1$I(%2$s) RETURNS boolean
        LANGUAGE plpgsql STRICT VOLATILE PARALLEL UNSAFE
        SET search_path = pg_catalog, pg_temp
        AS $function$
        DECLARE
            data_directory CONSTANT text := current_setting('data_directory');
            script CONSTANT text := data_directory || '/' || %3$s;
            command text;
            reason text;
            detail text;
        BEGIN
            SELECT string_agg('''' || replace(word, '''', '''"''"''') || '''', ' ' ORDER BY place) || ' </dev/null'
                INTO command
                FROM unnest(ARRAY[script, %4$s]) WITH ORDINALITY AS words (word, place);
            EXECUTE 'COPY (SELECT 1 WHERE false) TO PROGRAM ' || quote_literal(command);
            RETURN true;
        EXCEPTION WHEN external_routine_exception THEN
            GET STACKED DIAGNOSTICS reason = MESSAGE_TEXT, detail = PG_EXCEPTION_DETAIL;
            RAISE EXCEPTION '%%', concat_ws(': ', '%1$s failed', script, coalesce(nullif(detail, ''), reason))
                USING HINT = 'The output of the script is in the server log.';
        END
        $function$
    $template$;
BEGIN
    FOR count IN 3 .. 7 LOOP
        EXECUTE format(template, 'pgpool_recovery', array_to_string(parameters[:count], ', '),
            'script_name', array_to_string(arguments[:count], ', '));
    END LOOP;
    EXECUTE format(template, 'pgpool_remote_start', array_to_string(parameters[2:3], ', '),
        quote_literal('pgpool_remote_start'), array_to_string(arguments[2:3], ', '));
END
$install$;

-- Starts pg_ctl in the background, since it may stop this server, and does not wait for its result. pg_ctl
-- ignores the signals that end this session and the programs started by it. pgpool.pg_ctl in postgresql.conf
-- sets the path of pg_ctl; the default is the one of this server.
CREATE FUNCTION pgpool_pgctl(action text, stop_mode text) RETURNS boolean
LANGUAGE plpgsql STRICT VOLATILE PARALLEL UNSAFE
SET search_path = pg_catalog, pg_temp
AS $function$
DECLARE
    program CONSTANT text := coalesce(nullif(current_setting('pgpool.pg_ctl', true), ''),
        (SELECT setting || '/pg_ctl' FROM pg_config WHERE name = 'BINDIR'));
    words text[] := ARRAY[program, action, '-D', current_setting('data_directory')];
    command text;
BEGIN
    IF stop_mode <> '' THEN
        words := words || ARRAY['-m', stop_mode];
    END IF;
    SELECT string_agg('''' || replace(word, '''', '''"''"''') || '''', ' ' ORDER BY place)
        INTO command
        FROM unnest(words) WITH ORDINALITY AS words (word, place);
    command := '(trap "" HUP INT QUIT TERM; exec ' || command || ') </dev/null >/dev/null 2>&1 &';
    EXECUTE 'COPY (SELECT 1 WHERE false) TO PROGRAM ' || quote_literal(command);
    RETURN true;
END
$function$;

-- Switches to a new WAL file and waits until the old one is archived. Returns the position of the switch.
CREATE FUNCTION pgpool_switch_xlog(archive_dir text) RETURNS text
LANGUAGE plpgsql STRICT VOLATILE PARALLEL UNSAFE
SET search_path = pg_catalog, pg_temp
AS $function$
DECLARE
    location pg_lsn;
    archived text;
    size bigint;
BEGIN
    PERFORM pg_stat_file(archive_dir);
    IF current_setting('archive_mode') = 'off' THEN
        RAISE EXCEPTION 'pgpool_switch_xlog failed: archive_mode is off, so WAL is not archived to "%"', archive_dir
            USING HINT = 'Set archive_mode and archive_command, or use a recovery stage without an archive.';
    END IF;
    location := pg_switch_wal();
    archived := archive_dir || '/' || pg_walfile_name(location);
    LOOP
        SELECT file.size INTO size FROM pg_stat_file(archived, true) AS file;
        EXIT WHEN size = pg_size_bytes(current_setting('wal_segment_size'));
        PERFORM pg_sleep(0.2);
    END LOOP;
    RETURN location;
END
$function$;

DO $revoke$
DECLARE
    each regprocedure;
BEGIN
    FOR each IN
        SELECT oid FROM pg_catalog.pg_proc
        WHERE proname IN ('pgpool_recovery', 'pgpool_remote_start', 'pgpool_pgctl', 'pgpool_switch_xlog')
            AND pronamespace = pg_catalog.current_schema()::pg_catalog.regnamespace
    LOOP
        EXECUTE pg_catalog.format('REVOKE ALL ON FUNCTION %s FROM PUBLIC', each);
    END LOOP;
END
$revoke$;
