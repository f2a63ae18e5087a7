// Client for pgx and lib/pq. tests/interop/driver_table/drivers.rs describes its input and output.
package main

import (
	"bufio"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"os"
	"strings"

	"github.com/jackc/pgx/v5"
	_ "github.com/lib/pq"
)

var ctx = context.Background()

// A session reads the value of each key.
type session func(keys, values []string, inTransaction bool) error

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func openPgx(way, port, text string) session {
	mode, isBatch := strings.CutPrefix(way, "batch, ")
	connection := must(pgx.Connect(ctx, "port="+port+" default_query_exec_mode="+mode))
	read := func(keys, values []string) error {
		if isBatch {
			batch := &pgx.Batch{}
			for i, key := range keys {
				value := &values[i]
				batch.Queue(text, key).QueryRow(func(row pgx.Row) error { return row.Scan(value) })
			}
			return connection.SendBatch(ctx, batch).Close()
		}
		for i, key := range keys {
			if err := connection.QueryRow(ctx, text, key).Scan(&values[i]); err != nil {
				return err
			}
		}
		return nil
	}
	return func(keys, values []string, inTransaction bool) error {
		if inTransaction {
			return pgx.BeginFunc(ctx, connection, func(pgx.Tx) error { return read(keys, values) })
		}
		return read(keys, values)
	}
}

func openPq(way, port, text string) session {
	options := "port=" + port
	if way == "binary_parameters=yes" {
		options += " " + way
	}
	// The pool of database/sql would hide a lost session, because it repeats the statement.
	connection := must(must(sql.Open("postgres", options)).Conn(ctx))
	query := func(key string) *sql.Row { return connection.QueryRowContext(ctx, text, key) }
	if way == "Prepare" {
		statement := must(connection.PrepareContext(ctx, text))
		query = func(key string) *sql.Row { return statement.QueryRow(key) }
	}
	return func(keys, values []string, inTransaction bool) error {
		var transaction *sql.Tx
		if inTransaction {
			transaction = must(connection.BeginTx(ctx, nil))
			defer transaction.Rollback()
		}
		for i, key := range keys {
			if err := query(key).Scan(&values[i]); err != nil {
				return err
			}
		}
		if inTransaction {
			return transaction.Commit()
		}
		return nil
	}
}

func main() {
	drivers := map[string]func(way, port, text string) session{"pgx": openPgx, "lib/pq": openPq}
	sessions := map[string]session{}
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		fields := strings.Split(input.Text(), "\t")
		driver, way, port, text, scope, keys := fields[0], fields[1], fields[2], fields[3], fields[4], fields[5:]
		if sessions[port+text] == nil {
			sessions[port+text] = drivers[driver](way, port, text)
		}
		values := make([]string, len(keys))
		err := sessions[port+text](keys, values, scope == "transaction")
		var serverError interface{ SQLState() string }
		if errors.As(err, &serverError) {
			fmt.Println("error", serverError.SQLState())
		} else if err != nil {
			fmt.Println("error", err)
		} else {
			fmt.Println(strings.Join(values, " "))
		}
	}
}
