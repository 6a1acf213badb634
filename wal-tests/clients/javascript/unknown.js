// Checks that a write with an unknown outcome is not retried: node unknown.js ADDRESS PID PID
//
// The client retries certain HTTP statuses, even for POST. This script stops the other two nodes of
// a three-node cluster during writes through ADDRESS, until some writes fail with "outcome
// unknown". It then checks that no row was inserted twice.
'use strict'

const assert = require('node:assert/strict')
const { setTimeout: sleep } = require('node:timers/promises')
const axios = require('axios')
const { DataApiClient } = require('rqlite-js')

const [ADDRESS, ...PIDS] = process.argv.slice(2)
const client = new DataApiClient(`http://${ADDRESS}`)
const signal = (name) => PIDS.forEach((pid) => process.kill(Number(pid), name))
const ROUNDS = 20

// The outcome of each write: 'acknowledged', or the error text.
const outcomes = new Map()

// Counts "outcome unknown" responses, including those that the client hides.
let unknown = 0
axios.interceptors.response.use(undefined, (error) => {
  unknown += JSON.stringify(error.response?.data ?? '').includes('outcome unknown') ? 1 : 0
  return Promise.reject(error)
})

async function write (name) {
  const sql = `INSERT INTO once(name) VALUES('${name}')`
  try {
    const { body } = await client.post('/db/execute?timeout=700ms', sql)
    assert.deepEqual(body.results[0].error, undefined)
    outcomes.set(name, 'acknowledged')
  } catch (error) {
    outcomes.set(name, JSON.stringify(error.response?.data ?? error.message))
  }
}

async function served () {
  for (;;) {
    const { body } = await client.get('/db/query', 'SELECT 1', { level: 'strong' }).catch(() => ({}))
    if (body?.results?.length === 1) {
      return
    }
    await sleep(100)
  }
}

async function main () {
  const created = await client.execute('CREATE TABLE once (name TEXT)')
  assert.equal(created.hasError(), false)
  for (let round = 0; round < ROUNDS && unknown === 0; round += 1) {
    // Write continuously, so that a write is in flight whenever the other nodes stop.
    let stopped = false
    const chain = async (lane) => {
      for (let i = 0; !stopped; i += 1) {
        await write(`${round}.${lane}.${i}`)
      }
    }
    const lanes = [0, 1, 2, 3].map(chain)
    await sleep(200)
    signal('SIGSTOP')
    try {
      stopped = true
      await sleep(1500)
    } finally {
      signal('SIGCONT')
    }
    await Promise.all(lanes)
    await served()
  }
  assert.ok(unknown > 0, `no write of unknown outcome in ${ROUNDS} rounds`)
  const { body } = await client.get('/db/query',
    'SELECT name, count(*) FROM once GROUP BY name', { level: 'strong' })
  const counts = new Map(body.results[0].values)
  for (const [name, count] of counts) {
    assert.equal(count, 1, `${name} was inserted ${count} times; outcome: ${outcomes.get(name)}`)
  }
  for (const [name, outcome] of outcomes) {
    assert.ok(outcome !== 'acknowledged' || counts.has(name), `${name} was acknowledged and is lost`)
  }
  console.log(`ok: ${outcomes.size} writes, ${unknown} of unknown outcome`)
}

main().catch((error) => {
  console.error(error)
  process.exit(1)
})
