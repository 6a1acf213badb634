// Table rebuilds with goose, as its command `up-to` runs them: migrate STEP URL
package main

import (
	"context"
	"database/sql"
	"log"
	"os"
	"strings"

	_ "github.com/mattn/go-sqlite3"
	"github.com/pressly/goose/v3"
	_ "github.com/tursodatabase/libsql-client-go/libsql"
)

func main() {
	step, url := os.Args[1], os.Args[2]
	driver := "libsql"
	if strings.HasPrefix(url, "file:") {
		driver = "sqlite3"
	}
	db, err := sql.Open(driver, url)
	check(err)
	check(goose.SetDialect("turso"))
	check(goose.RunContext(context.Background(), "up-to", db, "migrations", step))
	check(db.Close())
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
