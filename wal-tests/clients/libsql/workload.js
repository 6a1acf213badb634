// The workers of the JavaScript programs. ../README.md specifies the arguments and the output.
import { existsSync } from 'node:fs'
import { setTimeout } from 'node:timers/promises'

/** Thrown by a transaction in order to roll back. */
export class Abandon extends Error {}

/** The messages and codes of an error and its causes, on one line. */
export function describe(error) {
  const own = `${error.code ?? ''} ${error.message}`.replace(/\s+/g, ' ')
  return error.cause ? `${own}; ${describe(error.cause)}` : own
}

/** Awaits a promise that must fail with an error that `isExpected`. Rethrows any other error. */
export async function rejects(promise, isExpected = (error) => error instanceof Abandon) {
  try {
    await promise
  } catch (error) {
    if (isExpected(error)) return
    throw error
  }
  throw new Error('expected an error, but the operation succeeded')
}

/**
 * Runs the workers. `connect` takes libSQL's client options and returns a worker's client. `commits`
 * and `rollbacks` map each kind of transaction to a function of the client and the name.
 */
export async function run({ connect, commits, rollbacks }) {
  const urls = process.argv.slice(2)
  const work = async (worker) => {
    const db = connect({ url: urls[worker % urls.length], authToken: process.env.WALLABY_TOKEN })
    let number = 0
    const round = async (mayFail) => {
      number += 1
      for (const [outcome, kinds] of [['committed', commits], ['rolled-back', rollbacks]]) {
        for (const [kind, transaction] of Object.entries(kinds)) {
          const name = `${kind}-${worker}-${number}`
          try {
            await transaction(db, name)
            console.log(outcome, name)
          } catch (error) {
            console.log('failed', name, describe(error))
            if (!mayFail) throw error
            await setTimeout(100)
          }
        }
      }
    }
    while (existsSync(process.env.WALLABY_FAULTS)) await round(true)
    for (let left = 5; left > 0; left--) await round(false)
  }
  await Promise.all(Array.from({ length: 8 }, (_, worker) => work(worker)))
}
