// Concurrent transactions through GORM and libsql-client-go, as ../README.md specifies.
package main

import (
	"database/sql"
	"errors"
	"fmt"
	"log"
	"os"
	"strings"
	"sync"
	"time"

	"github.com/tursodatabase/libsql-client-go/libsql"
	"gorm.io/driver/sqlite"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"
)

const workers, finalRounds = 8, 5

type Author struct {
	ID    int64
	Name  string
	Posts []Post
}

type Post struct {
	ID       int64
	AuthorID int64
	Title    string
}

type Counter struct {
	ID    int64
	Value int64
}

var errRollback = errors.New("rolled back on purpose")

// nested runs in GORM's implicit transaction, unless db is a transaction already.
func nested(db *gorm.DB, name string) error {
	return db.Create(&Author{Name: name, Posts: []Post{{Title: name}, {Title: name}}}).Error
}

func insert(tx *gorm.DB, name string) error {
	author := Author{Name: name}
	if err := tx.Create(&author).Error; err != nil {
		return err
	}
	post := Post{AuthorID: author.ID, Title: name}
	return tx.Create([]Post{post, post}).Error
}

func increment(tx *gorm.DB, name string) error {
	var counter Counter
	if err := tx.First(&counter).Error; err != nil {
		return err
	}
	counter.Value++
	if err := tx.Save(&counter).Error; err != nil {
		return err
	}
	return nested(tx, name)
}

func rollback(tx *gorm.DB, name string) error {
	if err := nested(tx, name); err != nil {
		return err
	}
	return errRollback
}

func savepoint(tx *gorm.DB, name string) error {
	if err := transaction(rollback)(tx, name+"-undone"); !errors.Is(err, errRollback) {
		return err
	}
	return transaction(nested)(tx, name)
}

func constraint(tx *gorm.DB, name string) error {
	if err := nested(tx, name); err != nil {
		return err
	}
	if err := violates("UNIQUE", nested(tx, name)); err != nil {
		return err
	}
	return violates("FOREIGN KEY", tx.Create(&Post{AuthorID: -1, Title: name}).Error)
}

// violates expects a constraint error, and returns any other error.
func violates(constraint string, err error) error {
	if err == nil {
		log.Fatalf("the %s constraint was not enforced", constraint)
	}
	if strings.Contains(err.Error(), constraint+" constraint failed") {
		return nil
	}
	return err
}

type operation func(db *gorm.DB, name string) error

func transaction(body operation) operation {
	return func(db *gorm.DB, name string) error {
		return db.Transaction(func(tx *gorm.DB) error { return body(tx, name) })
	}
}

var kinds = map[string]operation{
	"insert":     transaction(insert),
	"nested":     nested,
	"increment":  transaction(increment),
	"savepoint":  transaction(savepoint),
	"constraint": transaction(constraint),
	"rollback":   transaction(rollback),
}

// runRound returns whether no transaction failed.
func runRound(db *gorm.DB, worker, round int) bool {
	isClean := true
	for kind, run := range kinds {
		name := fmt.Sprintf("%s-%d-%d", kind, worker, round)
		switch err := run(db, name); {
		case err == nil:
			fmt.Println("committed", name)
		case errors.Is(err, errRollback):
			fmt.Println("rolled-back", name)
		default:
			fmt.Println("failed", name, strings.Join(strings.Fields(err.Error()), " "))
			isClean = false
			time.Sleep(100 * time.Millisecond)
		}
	}
	return isClean
}

func hasFaults() bool {
	_, err := os.Stat(os.Getenv("WALLABY_FAULTS"))
	return err == nil
}

func work(db *gorm.DB, worker int) {
	round := 0
	for ; hasFaults(); round++ {
		runRound(db, worker, round)
	}
	for last := round + finalRounds; round < last; round++ {
		if !runRound(db, worker, round) {
			log.Fatal("a transaction failed without a fault")
		}
	}
}

func open(url string) *gorm.DB {
	connector, err := libsql.NewConnector(url, libsql.WithAuthToken(os.Getenv("WALLABY_TOKEN")))
	if err != nil {
		log.Fatal(err)
	}
	dialector := sqlite.New(sqlite.Config{Conn: sql.OpenDB(connector)})
	db, err := gorm.Open(dialector, &gorm.Config{Logger: logger.Discard})
	if err != nil {
		log.Fatal(err)
	}
	return db
}

func main() {
	var pools []*gorm.DB
	for _, url := range os.Args[1:] {
		pools = append(pools, open(url))
	}
	var running sync.WaitGroup
	for worker := 0; worker < workers; worker++ {
		running.Add(1)
		go func(worker int) {
			defer running.Done()
			work(pools[worker%len(pools)], worker)
		}(worker)
	}
	running.Wait()
}
