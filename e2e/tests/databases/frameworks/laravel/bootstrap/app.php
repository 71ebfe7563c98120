<?php
// Debian has the whole framework, but not the skeleton of a project. This file has the parts that matter.

require 'Illuminate/autoload.php';

use Illuminate\Database\Eloquent\Model;
use Illuminate\Foundation;
use Illuminate\Http\Request;
use Illuminate\Support\Facades\{DB, Route};

class Customer extends Model
{
    public $timestamps = false;
    protected $fillable = ['last_item'];
}

class Invoice extends Model
{
    public $timestamps = false;
    protected $fillable = ['item'];
}

class HttpKernel extends Foundation\Http\Kernel
{
    protected $middleware = [
        Foundation\Http\Middleware\ValidatePostSize::class,
        Foundation\Http\Middleware\TrimStrings::class,
        Foundation\Http\Middleware\ConvertEmptyStringsToNull::class,
    ];
}

class AppServiceProvider extends Illuminate\Support\ServiceProvider
{
    public function boot()
    {
        // GUIDE: Route::post

        Route::post('/order', function (Request $request) {
            $id = $request->input('id');
            foreach ($request->input('items') as $item) {
                // GUIDE: lockForUpdate
            }
        });
    }
}

$app = new Foundation\Application(dirname(__DIR__));
$app->singleton(Illuminate\Contracts\Http\Kernel::class, HttpKernel::class);
$app->singleton(Illuminate\Contracts\Console\Kernel::class, Foundation\Console\Kernel::class);
$app->singleton(Illuminate\Contracts\Debug\ExceptionHandler::class, Foundation\Exceptions\Handler::class);
return $app;
