<?php

use Illuminate\Database\Migrations\Migration;
use Illuminate\Support\Facades\{DB, Schema};

return new class extends Migration
{
    public function up()
    {
        // GUIDE: DROP FUNCTION
        DB::statement('CREATE TABLE customers (id bigint PRIMARY KEY, last_item text)');
        DB::statement("CREATE TABLE invoices (id bigserial PRIMARY KEY, item text CHECK (item <> 'bad'))");
    }

    public function down()
    {
        // GUIDE: dropIfExists
        DB::statement('DROP TABLE customers, invoices');
    }
};
