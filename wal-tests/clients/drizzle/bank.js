// Transfers with Drizzle and the manual's retry loop, as ../README.md specifies.
import { randomInt } from 'node:crypto'
import { existsSync } from 'node:fs'
import { setTimeout } from 'node:timers/promises'
import { eq } from 'drizzle-orm'
import { drizzle } from 'drizzle-orm/libsql'
import { integer, sqliteTable, text } from 'drizzle-orm/sqlite-core'
import { retry } from './retry.js'

const accounts = sqliteTable('accounts', { id: integer().primaryKey(), balance: integer() })
const transfers = sqliteTable('transfers', { name: text(), source: integer(), target: integer() })

async function add(tx, id, amount) {
  const { balance } = await tx.select().from(accounts).where(eq(accounts.id, id)).get()
  await tx.update(accounts).set({ balance: balance + amount }).where(eq(accounts.id, id))
}

const describe = (error) => error ? `${error.code} ${error.message} ${describe(error.cause)}` : ''

async function work(url, worker) {
  const db = drizzle({ connection: { url, authToken: process.env.WALLABY_TOKEN } })
  for (let round = 0; existsSync(process.env.WALLABY_FAULTS); round++) {
    const [name, source, target] = [`${worker}-${round}`, randomInt(1, 2001), randomInt(1, 2001)]
    try {
      await retry(() => db.transaction(async (tx) => {
        await add(tx, source, -1)
        await add(tx, target, 1)
        await tx.insert(transfers).values({ name, source, target })
      }))
      console.log('committed', name)
    } catch (error) {
      console.log('failed', name, describe(error).replaceAll('\n', ' '))
    }
    await setTimeout(100)
  }
}

const urls = process.argv.slice(2)
await Promise.all(Array.from({ length: 8 }, (_, at) => work(urls[at % urls.length], at)))
