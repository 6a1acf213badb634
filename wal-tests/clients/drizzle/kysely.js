// Transactions with Kysely.
import { Kysely, sql } from 'kysely'
import { LibsqlDialect } from 'kysely-libsql'
import { Abandon, rejects, run } from './workload.js'

async function create(tx, name) {
  const { insertId } = await tx.insertInto('authors').values({ name }).executeTakeFirstOrThrow()
  const post = { author_id: insertId, title: name }
  await tx.insertInto('posts').values([post, post]).execute()
}

await run({
  connect: (options) => new Kysely({ dialect: new LibsqlDialect(options) }),
  commits: {
    create: (db, name) => db.transaction().execute((tx) => create(tx, name)),
    increment: (db, name) => db.transaction().execute(async (tx) => {
      const { value } = await tx.selectFrom('counters').select('value').executeTakeFirstOrThrow()
      await tx.updateTable('counters').set({ value: value + 1 }).execute()
      await create(tx, name)
    }),
    // The dialect does not implement Kysely's savepoint methods.
    savepoint: (db, name) => db.transaction().execute(async (tx) => {
      await create(tx, name)
      await sql`SAVEPOINT inner_work`.execute(tx)
      await create(tx, `${name}-undone`)
      await sql`ROLLBACK TO inner_work`.execute(tx)
    }),
  },
  rollbacks: {
    abandon: (db, name) => rejects(db.transaction().execute(async (tx) => {
      await create(tx, name)
      throw new Abandon()
    })),
    duplicate: (db, name) => rejects(db.transaction().execute(async (tx) => {
      await create(tx, name)
      await create(tx, name)
    }), (error) => error.code === 'SQLITE_CONSTRAINT'),
  },
})
