# Prints the SQL that one of SQLite's test files would run, without running any SQL.
#
#     tclsh extract.tcl FILE
#
# The file runs in a safe interpreter, in which the commands of SQLite's test harness are stubs.
# Each line of the output is one event. Each of its fields is an `x`, followed by UTF-8 in hex.
#
#     sql TEXT [VARIABLE VALUE]...    The test runs a block of statements.
#     reopen                          The test opens its database again.
#     reset                           The test opens a new database.
#     dropall                         The test drops all tables, and keeps its connection.

set EVENTS_MAX 20000
set COMMAND_MILLISECONDS_MAX 500
set test_file [lindex $argv 0]

proc emit {kind args} {
  if {[incr ::events] > $::EVENTS_MAX} {exit 0}
  set fields [lmap field $args {
    string cat x [binary encode hex [encoding convertto utf-8 $field]]
  }]
  puts "$kind $fields"
}

proc read_file {path} {
  set channel [open $path]
  fconfigure $channel -encoding utf-8
  set text [read $channel]
  close $channel
  return $text
}

# Returns the text of a library that the test includes. Most libraries would replace the stubs, so
# all but two are treated as empty.
proc read_library {name} {
  set name [file tail $name]
  set path [file join [file dirname $::test_file] $name]
  if {$name in {fts5_common.tcl rtree_util.tcl} && [file exists $path]} {read_file $path}
}

set sandbox [interp create -safe]
$sandbox alias emit emit
$sandbox alias read_library read_library
$sandbox eval {
  # The variables that SQLite's harness defines.
  set testdir .
  set argv0 test
  set argv {}
  set testprefix {}
  set AUTOVACUUM 0
  set TEMP_STORE 1
  array set tcl_platform {platform unix os Linux wordSize 8}
  foreach {name value} {
    DEFAULT_FILE_FORMAT 4
    MAX_ATTACHED 10
    MAX_COLUMN 2000
    MAX_COMPOUND_SELECT 500
    MAX_EXPR_DEPTH 1000
    MAX_FUNCTION_ARG 1000
    MAX_PAGE_SIZE 65536
    MAX_TRIGGER_DEPTH 1000
    MAX_VARIABLE_NUMBER 32766
  } {set SQLITE_$name $value}

  # A test that draws random numbers must give the same statements when a failure is replayed.
  expr {srand(1)}

  # A command without a stub does nothing.
  proc unknown args {}
  proc source {name} {uplevel #0 [read_library $name]}
  proc file args {lindex $args end}

  # Emits a block of SQL with the Tcl variables that it names. The caller must be a stub that the
  # test has called directly, because the variables are looked up two levels above.
  proc run {sql} {
    set bound {}
    foreach {- name} [regexp -all -inline {[$:@]((?:::)?[A-Za-z_]\w*)} $sql] {
      if {![catch {uplevel 2 [list set $name]} value]} {lappend bound $name $value}
    }
    emit sql $sql {*}$bound
    return
  }

  # The commands that run SQL. Only the main connection, `db`, is followed.
  proc execsql {sql {db db}} {
    if {$db eq "db"} {run $sql}
  }
  foreach name {catchsql execsql2 execsql_pp queryplan} {interp alias {} $name {} execsql}

  proc do_execsql_test args {
    if {[lindex $args 0] ne "-db"} {
      run [lindex $args 1]
    } elseif {[lindex $args 1] eq "db"} {
      run [lindex $args 3]
    }
  }
  foreach name {do_catchsql_test do_eqp_execsql_test do_timed_execsql_test} {
    interp alias {} $name {} do_execsql_test
  }

  proc do_test {name script args} {catch {uplevel #0 $script}}
  proc do_select_tests {prefix args} {
    foreach {- sql -} [lindex $args end] {run $sql}
  }
  proc integrity_check args {run {PRAGMA integrity_check}}

  proc db {method args} {
    if {$method in {eval one onecolumn exists}} {run [lindex $args 0]}
    if {$method eq "transaction"} {
      run BEGIN
      catch {uplevel 1 [lindex $args end]}
      run COMMIT
    }
  }

  # The commands that delete or open the database.
  set is_deleted 0
  proc reset_db args {emit reset}
  proc drop_all_tables args {emit dropall}
  proc forcedelete args {
    if {"test.db" in $args} {set ::is_deleted 1}
  }
  interp alias {} delete_file {} forcedelete

  proc sqlite3 {name args} {
    if {$name ne "db"} return
    emit [expr {$::is_deleted || "test.db" ni $args ? "reset" : "reopen"}]
    set ::is_deleted 0
  }

  # Evaluates a condition such as `trigger && !icu`, for an ordinary build with every feature.
  proc capable {condition} {
    set condition [regsub -all {\m(debug|icu|has_codec|no_\w+|omit_\w+)\M} $condition {!x}]
    expr [regsub -all {[a-z_0-9]+} $condition 1]
  }
  proc ifcapable {condition yes {else {}} {no {}}} {
    set code [catch {uplevel 1 [expr {[capable $condition] ? $yes : $no}]} result]
    return -code $code $result
  }
}

# Runs one top-level command at a time, so that a command that fails or loops for lack of a real
# database does not end the file.
set command ""
foreach line [split [read_file $test_file] \n] {
  append command $line \n
  if {![info complete $command]} continue
  set limit [expr {[clock milliseconds] + $COMMAND_MILLISECONDS_MAX}]
  $sandbox limit time -seconds [expr {$limit / 1000}] -milliseconds [expr {$limit % 1000}]
  catch {$sandbox eval $command}
  set command ""
}
