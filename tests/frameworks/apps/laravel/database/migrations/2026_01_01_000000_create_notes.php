<?php

return new class extends Illuminate\Database\Migrations\Migration
{
    public function up(): void
    {
        DB::statement('create table notes (text text)');
        DB::statement('create table events (kind text, minute bigint)');
    }
};
