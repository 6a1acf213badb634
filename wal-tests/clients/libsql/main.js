// Transactions with @libsql/client.
import assert from 'node:assert/strict'
import { createClient } from '@libsql/client/http'
import { Abandon, rejects, run } from './workload.js'

const author = (name) => ({ sql: 'INSERT INTO authors (name) VALUES (:name)', args: { name } })

const posts = (name) => ({
  sql: `WITH new (id) AS MATERIALIZED (SELECT last_insert_rowid())
        INSERT INTO posts (author_id, title) SELECT id, ? FROM new, (VALUES (1), (2))`,
  args: [name],
})

async function create(tx, name) {
  const { lastInsertRowid } = await tx.execute(author(name))
  const sql = 'INSERT INTO posts (author_id, title) VALUES (?, ?)'
  const post = { sql, args: [lastInsertRowid, name] }
  await tx.batch([post, post])
}

async function transaction(client, mode, body) {
  const tx = await client.transaction(mode)
  try {
    await body(tx)
    await tx.commit()
  } finally {
    await tx.rollback()
  }
}

const isConstraint = (error) => error.code === 'SQLITE_CONSTRAINT'

await run({
  connect: createClient,
  commits: {
    create: (client, name) => transaction(client, 'write', (tx) => create(tx, name)),
    increment: (client, name) => transaction(client, 'deferred', async (tx) => {
      const { rows } = await tx.execute('SELECT value FROM counters')
      await tx.execute({ sql: 'UPDATE counters SET value = ?', args: [rows[0].value + 1] })
      await create(tx, name)
    }),
    savepoint: (client, name) => transaction(client, 'write', async (tx) => {
      await create(tx, name)
      await tx.execute('SAVEPOINT inner_work')
      await create(tx, `${name}-undone`)
      await rejects(tx.execute(author(name)), isConstraint)
      await tx.executeMultiple('ROLLBACK TO inner_work; RELEASE inner_work')
    }),
    batch: (client, name) => client.batch([author(name), posts(name)], 'write'),
  },
  rollbacks: {
    abandon: (client, name) => rejects(transaction(client, 'write', async (tx) => {
      await create(tx, name)
      const find = { sql: 'SELECT id FROM authors WHERE name = ?', args: [name] }
      assert.equal((await tx.execute(find)).rows.length, 1)
      assert.equal((await client.execute(find)).rows.length, 0)
      throw new Abandon()
    })),
    duplicate: (client, name) =>
      rejects(client.batch([author(name), posts(name), author(name)], 'write'), isConstraint),
  },
})
