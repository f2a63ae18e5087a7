<?php
// Client for PDO. tests/interop/driver_table/drivers.rs describes its input and output.

const OPTIONS = [
    'default' => [],
    'reused statement' => [],
    'ATTR_EMULATE_PREPARES' => [PDO::ATTR_EMULATE_PREPARES => true],
    'ATTR_DISABLE_PREPARES' => [Pdo\Pgsql::ATTR_DISABLE_PREPARES => true],
];

function read(PDOStatement $statement, string $key): string
{
    $statement->execute([$key]);
    return $statement->fetchColumn();
}

$sessions = [];
$statements = [];
while ($line = fgets(STDIN)) {
    $fields = explode("\t", rtrim($line));
    [, $way, $port, $sql, $scope] = $fields;
    $sql = str_replace('$1', '?', $sql);
    $pdo = $sessions[$port . $sql] ??= new PDO("pgsql:port=$port", options: OPTIONS[$way]);
    if ($way === 'reused statement') {
        $statements[$port . $sql] ??= $pdo->prepare($sql);
    }
    try {
        if ($scope === 'transaction') {
            $pdo->beginTransaction();
        }
        $values = [];
        foreach (array_slice($fields, 5) as $key) {
            $values[] = read($statements[$port . $sql] ?? $pdo->prepare($sql), $key);
        }
        if ($scope === 'transaction') {
            $pdo->commit();
        }
        echo implode(' ', $values), "\n";
    } catch (PDOException $error) {
        if ($pdo->inTransaction()) {
            $pdo->rollBack();
        }
        echo "error {$error->getCode()}\n";
    }
}
