<?php

Artisan::command('record {kind} {seconds}', function ($kind, $seconds) {
    $minute = intdiv(time(), 60);
    sleep($seconds);
    DB::table('events')->insert(compact('kind', 'minute'));
});

// One task outlasts its minute, and the other also outlasts `schedule:run`.
app()->afterResolving(Illuminate\Console\Scheduling\Schedule::class, function ($schedule) {
    $schedule->command('record background 75')->everyMinute()->runInBackground();
    $schedule->command('record foreground 65')->everyMinute();
});
