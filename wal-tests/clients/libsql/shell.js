// Runs the lines of its input with @libsql/client, as ../README.md specifies.
import { createInterface } from 'node:readline'
import { createClient } from '@libsql/client/http'
import { describe } from './workload.js'

const client = createClient({ url: process.argv[2] })

async function transact(sql) {
  const tx = await client.transaction('write')
  try {
    await tx.execute(sql)
    await tx.commit()
  } finally {
    await tx.rollback()
  }
}

for await (const line of createInterface({ input: process.stdin })) {
  const [, sql] = line.match(/^BEGIN IMMEDIATE; (.*); COMMIT;$/) ?? []
  try {
    if (line.startsWith('.print ')) console.log(line.slice('.print '.length))
    else await (sql ? transact(sql) : client.execute(line))
  } catch (error) {
    console.log(describe(error))
  }
}
