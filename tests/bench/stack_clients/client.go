// The pool of pgx. ../stacks.py describes the input and the output.
package main

import (
	"context"
	"fmt"
	"os"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func read(pool *pgxpool.Pool, statement string, value any) int {
	rows := must(pool.Query(context.Background(), os.Getenv(statement), value))
	return len(must(pgx.CollectRows(rows, pgx.RowToMap)))
}

func main() {
	pools := map[string]*pgxpool.Pool{}
	for {
		var port, kind, email string
		var key int
		if _, err := fmt.Scanln(&port, &kind, &key, &email); err != nil {
			return
		}
		if pools[port] == nil {
			pools[port] = must(pgxpool.New(context.Background(), "port="+port))
		}
		pool := pools[port]
		rows := read(pool, "BY_NUMBER", key)
		if kind == "write" {
			must(pool.Exec(context.Background(), os.Getenv("WRITE"), key))
		}
		fmt.Println(rows + read(pool, "BY_TEXT", email) + read(pool, "BY_LIST", []int{key, key + 1, key + 2}))
	}
}
