// Runs the lines of its input with libsql-client-go, as ../../README.md specifies.
package main

import (
	"bufio"
	"database/sql"
	"fmt"
	"log"
	"os"
	"strings"

	"github.com/tursodatabase/libsql-client-go/libsql"
)

func main() {
	connector, err := libsql.NewConnector(os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	db := sql.OpenDB(connector)
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		if err := run(db, lines.Text()); err != nil {
			fmt.Println(err)
		}
	}
}

func run(db *sql.DB, line string) error {
	if text, ok := strings.CutPrefix(line, ".print "); ok {
		fmt.Println(text)
		return nil
	}
	statement, isTransaction := strings.CutPrefix(line, "BEGIN IMMEDIATE; ")
	if !isTransaction {
		_, err := db.Exec(line)
		return err
	}
	tx, err := db.Begin()
	if err != nil {
		return err
	}
	defer tx.Rollback()
	if _, err := tx.Exec(strings.TrimSuffix(statement, " COMMIT;")); err != nil {
		return err
	}
	return tx.Commit()
}
