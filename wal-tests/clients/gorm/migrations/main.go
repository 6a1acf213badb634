// Column changes with GORM's migrator: migrate STEP URL
package main

import (
	"log"
	"os"
	"strings"

	_ "github.com/tursodatabase/libsql-client-go/libsql"
	"gorm.io/driver/sqlite"
	"gorm.io/gorm"
)

type Post struct {
	ID       int64
	AuthorID int64
	Title    string
}

func create(db *gorm.DB) {
	type Author struct {
		ID    int64
		Name  string
		Likes int64
		City  string
		Posts []Post `gorm:"constraint:OnDelete:CASCADE"`
	}
	check(db.AutoMigrate(&Author{}, &Post{}))
}

// AlterColumn ends with PRAGMA foreign_keys = ON, and DropColumn does not turn them off.
func alterAndDrop(db *gorm.DB) {
	type Author struct {
		Likes string
	}
	check(db.Migrator().AlterColumn(&Author{}, "Likes"))
	check(db.Migrator().DropColumn(&Author{}, "city"))
}

func autoMigrate(db *gorm.DB) {
	type Author struct {
		ID    int64
		Name  string  `gorm:"unique"`
		Likes float64 `gorm:"not null;default:1"`
		Posts []Post  `gorm:"constraint:OnDelete:CASCADE"`
	}
	check(db.AutoMigrate(&Author{}, &Post{}))
}

func main() {
	step, url := os.Args[1], os.Args[2]
	driver := "libsql"
	if strings.HasPrefix(url, "file:") {
		driver = "sqlite3"
	}
	db, err := gorm.Open(sqlite.New(sqlite.Config{DriverName: driver, DSN: url}))
	check(err)
	map[string]func(*gorm.DB){"1": create, "2": alterAndDrop, "3": autoMigrate}[step](db)
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
