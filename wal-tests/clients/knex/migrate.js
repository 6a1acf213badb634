// Column changes with knex's migrator: node migrate.js STEP URL
'use strict'

const Knex = require('knex')
const BetterSqlite = require('knex/lib/dialects/better-sqlite3')
const Libsql = require('@libsql/knex-libsql')

const [step, url] = process.argv.slice(2)

const alterAuthors = (change) => (knex) => knex.schema.alterTable('authors', change)

const create = (knex) => knex.schema
  .createTable('authors', (table) => {
    table.increments('id')
    table.string('name').notNullable().unique()
    table.integer('likes')
    table.string('city')
    table.string('country')
  })
  .createTable('posts', (table) => {
    table.increments('id')
    table.integer('author_id').references('authors.id').onDelete('CASCADE')
    table.string('title')
  })

// The migrations of each step. The first rebuild of step 2 ends with PRAGMA foreign_keys = ON.
const steps = [
  { create },
  {
    dropCity: alterAuthors((table) => table.dropColumn('city')),
    dropCountry: alterAuthors((table) => table.dropColumn('country')),
  },
  { alterLikes: alterAuthors((table) => table.text('likes').notNullable().defaultTo('0').alter()) },
]
const migrations = Object.assign({}, ...steps.slice(0, step))
const migrationSource = {
  getMigrations: async () => Object.keys(migrations),
  getMigrationName: (name) => name,
  getMigration: async (name) => ({ up: migrations[name], down () {} }),
}

/// Opens a file with libsql, which has better-sqlite3's interface and needs no compiler.
class LocalFile extends BetterSqlite {
  _driver () { return require('libsql') }
  async acquireRawConnection () {
    const database = await super.acquireRawConnection()
    database.exec('PRAGMA foreign_keys = OFF')
    return database
  }
}

const client = url.startsWith('file:') ? LocalFile : Libsql
const knex = Knex({ client, connection: { filename: url }, useNullAsDefault: true })
knex.migrate.latest({ migrationSource }).finally(() => knex.destroy())
