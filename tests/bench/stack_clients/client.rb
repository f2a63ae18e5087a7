# Active Record of Rails, with a shard for each port. ../stacks.py describes the input and the output.
require "active_record"

class Record < ActiveRecord::Base
  self.abstract_class = true
  connects_to shards: ENV["PORTS"].split.to_h { |port| [port.to_sym, { writing: { adapter: "postgresql", port: port } }] }
end

class Branch < Record
end

class Account < Record
  belongs_to :branch
end

def serve(kind, key, email)
  first = Account.eager_load(:branch).find(key)
  first.update!(balance: first.balance + 1) if kind == "write"
  [first, Account.find_by!(email: email), *Account.where(id: [key, key + 1, key + 2])]
ensure
  Record.connection_pool.release_connection
end

$stdout.sync = true
$stdin.each_line do |line|
  port, kind, key, email = line.split
  puts Record.connected_to(shard: port.to_sym) { serve(kind, key.to_i, email) }.size
end
