// Transactions with Prisma.
import assert from 'node:assert/strict'
import { PrismaLibSql } from '@prisma/adapter-libsql'
import { PrismaClient } from './generated/client.ts'
import { Abandon, rejects, run } from './workload.js'

const create = (db, name) =>
  db.author.create({ data: { name, posts: { create: [{ title: name }, { title: name }] } } })

await run({
  // Prisma's own limit of 5 s includes the wait for the write lock and for an election.
  connect: (options) => new PrismaClient({
    adapter: new PrismaLibSql(options),
    transactionOptions: { maxWait: 60_000, timeout: 60_000 },
  }),
  commits: {
    create,
    increment: (db, name) => db.$transaction(async (tx) => {
      const { value } = await tx.counter.findUniqueOrThrow({ where: { id: 1 } })
      await tx.counter.update({ where: { id: 1 }, data: { value: value + 1 } })
      const author = await tx.author.create({ data: { name } })
      const post = { authorId: author.id, title: name }
      await tx.post.createMany({ data: [post, post] })
    }),
    nested: (db, name) => db.$transaction(async (tx) => {
      await create(tx, name)
      await rejects(tx.$transaction(async (inner) => {
        await create(inner, `${name}-undone`)
        throw new Abandon()
      }))
    }),
    batch: (db, name) => db.$transaction([
      db.author.create({ data: { name } }),
      ...[1, 2].map(() => db.post.create({ data: { title: name, author: { connect: { name } } } })),
    ]),
  },
  rollbacks: {
    abandon: (db, name) => rejects(db.$transaction(async (tx) => {
      await create(tx, name)
      assert.equal(await tx.post.count({ where: { author: { name } } }), 2)
      throw new Abandon()
    })),
    // Over HTTP the client library drops the numeric code from which Prisma derives P2002.
    duplicate: (db, name) => rejects(
      db.$transaction([create(db, name), create(db, name)]),
      (error) => error.message.includes('UNIQUE constraint failed: authors.name'),
    ),
  },
})
