<?php
// A minimal project on Debian's Laravel, with the variables and the /up page of the current template.

use Illuminate\Contracts;
use Illuminate\Foundation;

require 'Illuminate/autoload.php';

class HttpKernel extends Foundation\Http\Kernel
{
    protected $middleware = [Illuminate\Http\Middleware\TrustProxies::class];
    protected $middlewareGroups = ['web' => [
        Illuminate\Cookie\Middleware\EncryptCookies::class,
        Illuminate\Session\Middleware\StartSession::class,
        Foundation\Http\Middleware\VerifyCsrfToken::class,
    ]];
}

$app = new Foundation\Application(dirname(__DIR__));
$app->singleton(Contracts\Http\Kernel::class, HttpKernel::class);
$app->singleton(Contracts\Console\Kernel::class, Foundation\Console\Kernel::class);
$app->singleton(Contracts\Debug\ExceptionHandler::class, Foundation\Exceptions\Handler::class);

$app->afterBootstrapping(Foundation\Bootstrap\LoadConfiguration::class, fn () => config([
    'auth' => ['defaults' => ['guard' => 'web'], 'guards' => ['web' => ['driver' => 'session', 'provider' => 'users']]],
    'auth.providers.users' => ['driver' => 'database', 'table' => 'users'],
    'cache' => ['default' => 'array', 'stores' => ['array' => ['driver' => 'array']]],
    'database.default' => env('DB_CONNECTION'),
    'database.connections.pgsql' => ['driver' => 'pgsql', 'url' => env('DB_URL'), 'charset' => 'utf8'],
    'database.migrations' => 'migrations',
    'logging.default' => env('LOG_CHANNEL'),
    'logging.channels.stderr' => ['driver' => 'single', 'path' => 'php://stderr'],
    'queue' => ['default' => 'database', 'failed' => ['driver' => 'null']],
    'queue.connections.database' => ['driver' => 'database', 'table' => 'jobs', 'queue' => 'default'],
    'session' => [
        'driver' => env('SESSION_DRIVER'), 'table' => 'sessions', 'cookie' => 'session', 'lifetime' => 120,
        'expire_on_close' => false, 'lottery' => [2, 100], 'path' => '/', 'domain' => null, 'secure' => null,
    ],
    'view' => ['paths' => [], 'compiled' => storage_path('framework/views')],
]));
$app->booted(fn () => require base_path($app->runningInConsole() ? 'routes/console.php' : 'routes/web.php'));

return $app;
