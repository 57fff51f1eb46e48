<?php

Route::get('/up', fn () => 'up');

Route::middleware('web')->get('/notes', fn () => Blade::render(<<<'HTML'
    <link rel="stylesheet" href="{{ asset('notes.css') }}">
    <form method="post" action="{{ url('/notes') }}">@csrf <input name="text"></form>
    {{ DB::table('notes')->pluck('text') }}
    HTML));

Route::middleware('web')->post('/notes', function () {
    DB::table('notes')->insert(['text' => request('text')]);
    Artisan::queue('record', ['kind' => 'queued', 'seconds' => 0]);

    return redirect('/notes');
});
