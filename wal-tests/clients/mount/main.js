// The torture test's writer on better-sqlite3. ../README.md describes the protocol.
const readline = require('node:readline')
const Database = require('better-sqlite3')

const connection = new Database(process.argv[2], { fileMustExist: true })
readline.createInterface({ input: process.stdin }).on('line', (line) => {
  if (line === '.print end-of-output') return console.log('end-of-output')
  try {
    const statement = connection.prepare(line)
    if (statement.reader) console.log(statement.pluck().all().join('\n'))
    else statement.run()
  } catch (error) {
    console.log('Runtime error:', error.message)
  }
})
