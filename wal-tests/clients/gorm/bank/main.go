// Transfers with GORM and the manual's retry loop, as ../../README.md specifies.
package main

import (
	"database/sql"
	"fmt"
	"log"
	"math/rand"
	"os"
	"strings"
	"sync"
	"time"

	"github.com/tursodatabase/libsql-client-go/libsql"
	"gorm.io/driver/sqlite"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"
)

type Account struct {
	ID, Balance int
}

type Transfer struct {
	Name           string
	Source, Target int
}

func (transfer Transfer) run(tx *gorm.DB) error {
	for amount, id := range map[int]int{-1: transfer.Source, 1: transfer.Target} {
		var account Account
		if err := tx.First(&account, id).Error; err != nil {
			return err
		}
		account.Balance += amount
		if err := tx.Save(&account).Error; err != nil {
			return err
		}
	}
	return tx.Create(&transfer).Error
}

func work(url string, worker int) {
	connector, err := libsql.NewConnector(url, libsql.WithAuthToken(os.Getenv("WALLABY_TOKEN")))
	if err != nil {
		log.Fatal(err)
	}
	dialector := sqlite.New(sqlite.Config{Conn: sql.OpenDB(connector)})
	db, err := gorm.Open(dialector, &gorm.Config{Logger: logger.Discard})
	if err != nil {
		log.Fatal(err)
	}
	for round := 0; err == nil; round++ {
		name := fmt.Sprintf("%d-%d", worker, round)
		transfer := Transfer{name, 1 + rand.Intn(2000), 1 + rand.Intn(2000)}
		if err := InTransaction(db, transfer.run); err != nil {
			fmt.Println("failed", name, strings.Join(strings.Fields(err.Error()), " "))
		} else {
			fmt.Println("committed", name)
		}
		time.Sleep(100 * time.Millisecond)
		_, err = os.Stat(os.Getenv("WALLABY_FAULTS"))
	}
}

func main() {
	urls := os.Args[1:]
	var running sync.WaitGroup
	for worker := 0; worker < 8; worker++ {
		running.Add(1)
		go func(worker int) {
			defer running.Done()
			work(urls[worker%len(urls)], worker)
		}(worker)
	}
	running.Wait()
}
