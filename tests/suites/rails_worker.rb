# Runs the tests of Active Record's PostgreSQL adapter. WorkerSuite in drivers.py describes the protocol.
require "json"

answers = $stdout.dup
answers.sync = true
$stdout.reopen($stderr)

require "active_record"
require "active_record/connection_adapters/postgresql_adapter"
Dir["./test/cases/adapters/postgresql/**/*_test.rb"].each { |file| require file }

Minitest.seed = 1
tests = Minitest::Runnable.runnables.flat_map do |group|
  group.runnable_methods.sort.map { |name| ["#{group}.#{name}", [group, name]] }
end.to_h
answers.puts JSON.generate(tests.keys)

$stdin.each_line(chomp: true) do |line|
  result = Minitest.run_one_method(*tests.fetch(line))
  status = if result.passed? then "passed" elsif result.skipped? then "skipped" else "failed" end
  answers.puts JSON.generate([status, result.to_s.dup.force_encoding("UTF-8").scrub])
end
# A normal exit would run all tests again.
exit!(true)
