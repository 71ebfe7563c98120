<?php

// The server's read connection leads nowhere, so a statement that uses it fails.
$replica = PHP_SAPI === 'cli-server' ? ['read' => ['port' => 1], 'write' => []] : [];

return [
    'default' => 'pgsql',
    'connections' => ['pgsql' => ['url' => env('DATABASE_URL'), 'schema' => 'public'] + $replica],
    'migrations' => 'migrations',
];
