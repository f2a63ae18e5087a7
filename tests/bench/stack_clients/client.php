<?php
// PDO with persistent connections. ../stacks.py describes the input and the output.

function run(PDO $connection, string $name, array $values): int
{
    // PDO binds no arrays, so a list has a parameter for each value.
    $statement = $connection->prepare(str_replace(['= ANY($1)', '$1'], ['IN (?, ?, ?)', '?'], getenv($name)));
    $statement->execute($values);
    return count($statement->fetchAll());
}

function serve(string $port, string $kind, int $key, string $email): int
{
    $connection = new PDO("pgsql:port=$port", options: [PDO::ATTR_PERSISTENT => true]);
    $rows = run($connection, 'BY_NUMBER', [$key]);
    if ($kind === 'write') {
        run($connection, 'WRITE', [$key]);
    }
    return $rows + run($connection, 'BY_TEXT', [$email]) + run($connection, 'BY_LIST', [$key, $key + 1, $key + 2]);
}

while ($fields = fscanf(STDIN, '%s %s %d %s')) {
    echo serve(...$fields) . "\n";
}
