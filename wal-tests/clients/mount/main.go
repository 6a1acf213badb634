// The torture test's writer on modernc.org/sqlite. ../README.md describes the protocol.
package main

import (
	"bufio"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log"
	"os"
	"runtime"

	_ "modernc.org/sqlite"
)

// The mount logs the ID of the thread that commits, which is then the ID of the process.
func init() { runtime.LockOSThread() }

func main() {
	pool, err := sql.Open("sqlite", "file:"+os.Args[1]+"?mode=rw")
	if err != nil {
		log.Fatal(err)
	}
	connection, err := pool.Conn(context.Background())
	if err != nil {
		log.Fatal(err)
	}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		if lines.Text() == ".print end-of-output" {
			fmt.Println("end-of-output")
			continue
		}
		var value string
		err := connection.QueryRowContext(context.Background(), lines.Text()).Scan(&value)
		if err == nil {
			fmt.Println(value)
		} else if !errors.Is(err, sql.ErrNoRows) {
			fmt.Println("Runtime error:", err)
		}
	}
}
