<?php
define('DB_HOST', 'db');
define('DB_NAME', 'wordpress');
define('DB_USER', getenv('DB_USER'));
define('DB_PASSWORD', getenv('DB_PASSWORD'));
define('DB_CHARSET', 'utf8mb4');
define('WP_HOME', getenv('SERVICE_URL_WEB'));
define('WP_SITEURL', WP_HOME);
define('WP_CONTENT_DIR', '/data');
define('WP_CONTENT_URL', WP_HOME . '/content');
define('DISABLE_WP_CRON', true);
$table_prefix = 'wp_';
$_SERVER['HTTPS'] = ($_SERVER['HTTP_X_FORWARDED_PROTO'] ?? '') === 'https' ? 'on' : 'off';

require_once ABSPATH . 'wp-includes/plugin.php';
add_filter('pre_option_blogname', fn() => getenv('TITLE'));
add_filter('pre_http_request', fn() => new WP_Error('offline', 'The test has no network.'));
add_filter('pre_wp_mail', fn() => true);
require_once ABSPATH . 'wp-settings.php';
