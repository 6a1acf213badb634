// Tests Drizzle and knex over the rqlite API: node builders.js ADDRESS [ADDRESS ...]
//
// Each library uses its own table and keeps working during a failover. A request that gets no
// response is retried on the next node, as an application would do. Prints "ok:" on success.
'use strict'

const assert = require('node:assert/strict')
const { drizzle } = require('drizzle-orm/sqlite-proxy')
const { sqliteTable, integer, text } = require('drizzle-orm/sqlite-core')
const { eq, gt, count, sql } = require('drizzle-orm')
const Knex = require('knex')
const KnexSqlite = require('knex/lib/dialects/sqlite3')

const ADDRESSES = process.argv.slice(2)
const ROWS = 600
const TIMEOUT_MS = 60000

let at = 0

/// Executes one statement. Throws an Error with `unknown` set if the outcome is unknown.
async function request (statement, parameters) {
  let response
  try {
    response = await fetch(`http://${ADDRESSES[at]}/db/request`, {
      method: 'POST',
      headers: { 'Content-Type': 'application/json' },
      body: JSON.stringify([[statement, ...parameters]])
    })
  } catch (error) {
    at = (at + 1) % ADDRESSES.length
    throw Object.assign(error, { unknown: true })
  }
  const body = await response.text()
  if (response.status !== 200) throw Object.assign(new Error(body), { unknown: true })
  const [result] = JSON.parse(body).results
  if (result.error) throw new Error(result.error)
  return result
}

/// Retries until the outcome is known. The operation may run twice, so it must be idempotent.
async function retry (what) {
  const deadline = Date.now() + TIMEOUT_MS
  for (;;) {
    try {
      return await what()
    } catch (error) {
      // Drizzle wraps the original error in `cause`.
      if (!(error.unknown || error.cause?.unknown) || Date.now() > deadline) throw error
      await new Promise((resolve) => setTimeout(resolve, 100))
    }
  }
}

async function withDrizzle () {
  const people = sqliteTable('drizzle_people', {
    id: integer('id').primaryKey(),
    name: text('name').notNull(),
    friend: integer('friend')
  })
  const db = drizzle(async (statement, parameters, method) => {
    const { values = [] } = await request(statement, parameters)
    return { rows: method === 'get' ? values[0] : values }
  })
  await retry(() => db.run(sql`CREATE TABLE IF NOT EXISTS drizzle_people
    (id INTEGER PRIMARY KEY, name TEXT NOT NULL, friend INTEGER)`))
  for (let id = 1; id <= ROWS; id++) {
    const person = { id, name: `person ${id}`, friend: id > 1 ? id - 1 : null }
    await retry(() => db.insert(people).values(person).onConflictDoNothing())
  }
  await retry(() => db.update(people).set({ name: 'first' }).where(eq(people.id, 1)))
  const [{ n }] = await db.select({ n: count() }).from(people)
  assert.equal(n, ROWS)
  const last = await db.select().from(people).where(gt(people.id, ROWS - 2))
  assert.deepEqual(last.map((row) => row.friend), [ROWS - 2, ROWS - 1])
  const first = await db.select().from(people).where(eq(people.id, 1)).get()
  assert.deepEqual(first, { id: 1, name: 'first', friend: null })
  const [deleted] = await db.delete(people).where(eq(people.id, 2)).returning()
  assert.equal(deleted.name, 'person 2')
}

/// knex's SQLite dialect, with HTTP requests instead of a database file.
class KnexRqlite extends KnexSqlite {
  _driver () { return {} }
  async acquireRawConnection () { return {} }
  async destroyRawConnection () {}
  async _query (_connection, query) {
    const result = await request(query.sql, query.bindings ?? [])
    const { columns = [], values = [] } = result
    query.response = values.map((row) =>
      Object.fromEntries(columns.map((name, position) => [name, row[position]])))
    query.context = { lastID: result.last_insert_id, changes: result.rows_affected }
    return query
  }
}

async function withKnex () {
  const knex = Knex({ client: KnexRqlite, connection: { filename: 'rqlite' }, useNullAsDefault: true })
  if (!await retry(() => knex.schema.hasTable('knex_books'))) {
    await knex.schema.createTable('knex_books', (table) => {
      table.increments('id')
      table.string('title').notNullable().unique()
      table.integer('year')
      table.timestamps(true, true)
    })
  }
  for (let id = 1; id <= ROWS; id++) {
    const book = { id, title: `book ${id}`, year: 1900 + id % 100 }
    await retry(() => knex('knex_books').insert(book).onConflict('id').ignore())
  }
  await retry(() => knex('knex_books').where('year', '<', 1950).update({ title: knex.raw("title || '!'") })
    .where('title', 'not like', '%!'))
  const [{ n }] = await knex('knex_books').count({ n: '*' })
  assert.equal(n, ROWS)
  const old = await knex('knex_books').where('title', 'like', '%!').count({ n: '*' }).first()
  assert.equal(old.n, ROWS / 2)
  await knex.schema.alterTable('knex_books', (table) => { table.integer('pages').defaultTo(1) })
  const { pages } = await knex('knex_books').select('pages').first()
  assert.equal(pages, 1)
  assert.equal(await knex('knex_books').where({ id: 1 }).del(), 1)
  await knex.destroy()
}

async function main () {
  await withDrizzle()
  await withKnex()
  console.log(`ok: ${2 * ROWS} rows by drizzle and knex`)
}

main().catch((error) => {
  console.error(error)
  process.exit(1)
})
