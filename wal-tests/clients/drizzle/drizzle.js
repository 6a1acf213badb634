// Transactions with Drizzle.
import assert from 'node:assert/strict'
import { eq, sql, TransactionRollbackError } from 'drizzle-orm'
import { drizzle } from 'drizzle-orm/libsql'
import { integer, sqliteTable, text } from 'drizzle-orm/sqlite-core'
import { rejects, run } from './workload.js'

const id = () => integer().primaryKey()
const authors = sqliteTable('authors', { id: id(), name: text() })
const posts = sqliteTable('posts', { id: id(), authorId: integer('author_id'), title: text() })
const counters = sqliteTable('counters', { id: id(), value: integer() })

const addPosts = (db, authorId, title) =>
  db.insert(posts).values([{ authorId, title }, { authorId, title }])

async function create(tx, name) {
  const [author] = await tx.insert(authors).values({ name }).returning()
  await addPosts(tx, author.id, name)
}

const isRollback = (error) => error instanceof TransactionRollbackError

await run({
  connect: (connection) => drizzle({ connection }),
  commits: {
    create: (db, name) => db.transaction((tx) => create(tx, name)),
    increment: (db, name) => db.transaction(async (tx) => {
      const { value } = await tx.select().from(counters).get()
      await tx.update(counters).set({ value: value + 1 })
      await create(tx, name)
    }),
    nested: (db, name) => db.transaction(async (tx) => {
      await tx.transaction((inner) => create(inner, name))
      await rejects(tx.transaction(async (inner) => {
        await create(inner, `${name}-undone`)
        inner.rollback()
      }), isRollback)
    }),
    batch: (db, name) => db.batch([
      db.insert(authors).values({ name }),
      addPosts(db, sql`(SELECT id FROM authors WHERE name = ${name})`, name),
    ]),
  },
  rollbacks: {
    abandon: (db, name) => rejects(db.transaction(async (tx) => {
      await create(tx, name)
      assert.equal(await tx.$count(posts, eq(posts.title, name)), 2)
      tx.rollback()
    }), isRollback),
    orphan: (db, name) => rejects(db.transaction(async (tx) => {
      await create(tx, name)
      await addPosts(tx, -1, name)
    }), (error) => error.cause?.code === 'SQLITE_CONSTRAINT'),
  },
})
