//! The table of invalid manifests.

/// Below `app = "shop"`, so the case's first line is line 2.
pub(super) fn cases() -> Vec<(&'static str, &'static str)> {
    vec![
        // Unknown keys: the nearest, the right table, or the list.
        ("[process.web]\ncout = 3", "3: unknown key \"cout\" in [process.web]: did you mean \"count\"?"),
        (
            "[process.web]\nreplicas = 3",
            "3: unknown key \"replicas\" in [process.web]: did you mean \"count\"?",
        ),
        ("imge = \"a\"", "2: unknown key \"imge\" at the top level: did you mean \"image\"?"),
        ("count = 3", "2: unknown key \"count\" at the top level: it belongs in [process.web]"),
        ("[process.web]\nhost = \"a\"", "3: unknown key \"host\" in [process.web]: it belongs in [[route]]"),
        (
            "[process.web]\nsignal = \"TERM\"",
            "3: unknown key \"signal\" in [process.web]: it belongs in stop = { … }",
        ),
        (
            "[deploy]\nzebra = 1",
            "3: unknown key \"zebra\" in [deploy]: known keys are strategy, max_surge, max_unavailable, deadline, auto_revert, watch, auto_promote, canary, release_command, rehearse, rehearsal_depends_on, restore_point_timeout",
        ),
        (
            "[process.web]\nhealth = { htp = \"/\" }",
            "3: unknown key \"htp\" in [process.web] health: did you mean \"http\"?",
        ),
        (
            "[process.web]\nstop = { sgnal = \"TERM\" }",
            "3: unknown key \"sgnal\" in [process.web] stop: did you mean \"signal\"?",
        ),
        (
            "[[route]]\nhots = \"a\"\npath = \"/\"",
            "3: unknown key \"hots\" in [[route]]: did you mean \"host\"?",
        ),
        ("[build]\nstatc = \"a\"", "3: unknown key \"statc\" in [build]: did you mean \"static\"?"),
        // Keys reserved for later versions.
        (
            "config = [\"common\", 3]",
            "2: \"config\" at the top level must be names of config sets in quotes, such as [\"common\"]; it is a list",
        ),
        ("config = [\"a\", \"b\", \"a\"]", "2: \"config\" at the top level names \"a\" twice"),
        (
            "config = [\"Common\"]",
            "2: \"config\" at the top level has an invalid config set name: config set name \"Common\" has characters other than a-z, 0-9 and hyphen",
        ),
        ("[[group]]\nname = \"shops\"", "2: \"group\" at the top level is not supported yet: remove it"),
        (
            "[process.web]\nimage = \"envoy\"",
            "3: \"image\" in [process.web] is not supported yet: write a [[process.NAME.sidecar]], or deploy the other image as an app of its own",
        ),
        (
            "[process.web]\npre_start = \"true\"",
            "3: unknown key \"pre_start\" in [process.web]: write a [[process.NAME.sidecar]] with once = true, or release_command in [deploy] for one run in each deploy",
        ),
        (
            "[build]\ndockerfile = \"Dockerfile\"\nstack = \"a\"",
            "4: \"stack\" in [build] cannot be combined with \"dockerfile\"",
        ),
        (
            "[process.release]\n[deploy]\nrelease_command = [\"/m\"]",
            "4: \"release_command\" in [deploy] runs as a process named release, which conflicts with [process.release]: rename that process",
        ),
        (
            "[process.web]\n[[route]]\nhost = \"a.example\"\nprocess = \"release\"\n[deploy]\nrelease_command = [\"/m\"]",
            "3: the route a.example/ targets process release, which is not defined: there is web",
        ),
        // Releases side by side.
        (
            "[deploy]\ncanary = { weight = 5 }",
            "3: \"canary\" in [deploy] requires strategy = \"canary\": set that, or remove it",
        ),
        (
            "[deploy]\nauto_promote = false",
            "3: \"auto_promote\" in [deploy] requires strategy \"canary\" or \"bluegreen\": set one, or remove it",
        ),
        (
            "[process.db]\nvolumes = [{ name = \"d\", path = \"/d\" }]\n[deploy]\nstrategy = \"bluegreen\"",
            "5: \"strategy\" in [deploy] is \"bluegreen\", which runs both releases side by side, and process db has the volume \"d\", which only one instance can use at a time: use \"rolling\" or \"recreate\", or move db to a separate app",
        ),
        (
            "[process.db]\nexclusive = true\n[deploy]\nstrategy = \"canary\"",
            "5: \"strategy\" in [deploy] is \"canary\", which runs both releases side by side, and process db is exclusive: use \"rolling\" or \"recreate\", or move db to a separate app",
        ),
        (
            "[deploy]\nstrategy = \"canary\"\ndeadline = \"2m\"",
            "4: \"deadline\" in [deploy] expires before the canary analysis ends, after 2m: raise it, or set canary = { for = \"…\" }",
        ),
        (
            "[deploy]\nstrategy = \"canary\"\ncanary = { for = \"10m\" }",
            "4: \"for\" in [deploy] canary sets an analysis window of 10m, which does not fit in the [deploy] deadline of 5m: raise deadline, or shorten for = \"…\"",
        ),
        (
            "[deploy]\nstrategy = \"canary\"\ncanary = { weight = 0, judge = \"errors < 1\" }",
            "4: \"weight\" in [deploy] canary must be from 1 to 99; it is 0\n4: \"judge\" in [deploy] canary needs a percentage after \"errors <\", above 0 and at most 100%, such as 1% or 0.5%; it is \"1\"",
        ),
        (
            "[deploy]\nstrategy = \"bluegreen\"\nmax_surge = 1",
            "4: \"max_surge\" in [deploy] cannot be used with strategy \"bluegreen\", which starts everything first: remove it",
        ),
        (
            "[env]\nDB = { secret = \"Db\" }",
            "3: \"secret\" in [env] DB is not a valid secret name: secret name \"Db\" has characters other than a-z, 0-9 and hyphen",
        ),
        (
            "[env]\nDB = { secret = \"db\", file = \"/x\" }",
            "3: unknown key \"file\" in [env] DB: it belongs in secrets = [{ … }] of a process",
        ),
        (
            "[process.web]\nport = 80\nenv = { PORT = { secret = \"db\" } }",
            "2: \"PORT\" in [process.web] env is set by nodectl to the process's port: remove it, and write port = 8080 instead",
        ),
        (
            "[process.web]\nsecrets = [{ name = \"db\", path = \"/etc/db\" }]",
            "3: \"path\" in [process.web] secrets must be a file in /run/secrets, such as \"/run/secrets/db\"; it is \"/etc/db\"",
        ),
        (
            "[process.web]\nsecrets = [{ name = \"db\", path = \"/run/secrets/../db\" }]",
            "3: \"path\" in [process.web] secrets must be a file in /run/secrets, such as \"/run/secrets/db\"; it is \"/run/secrets/../db\"",
        ),
        (
            "[process.web]\nsecrets = [\"db\", { name = \"other\", path = \"/run/secrets/db\" }]",
            "3: \"secrets\" in [process.web] has two files /run/secrets/db",
        ),
        (
            "[process.web]\nsecrets = [\"db\"]\nvolumes = [{ tmpfs = \"1MB\", path = \"/run\" }]",
            "3: \"secrets\" in [process.web] are mounted at /run/secrets, where /run has a volume: move the volume",
        ),
        (
            "[[route]]\nhost = \"a.example\"\ntcp = 1",
            "4: unknown key \"tcp\" in [[route]]: it belongs in [[tcp]]",
        ),
        // Placement and volumes.
        (
            "[process.web]\nwhere = { disk = 1.5 }",
            "3: \"disk\" in [process.web] where must be a value, or a test such as { in = […] }, { like = \"…\" }, { unlike = \"…\" }, { not = \"…\" } or { exists = true }; it is a number with a fraction",
        ),
        (
            "[process.web]\nwhere = { host = \"a\" }",
            "3: \"host\" in [process.web] where names the attribute \"host\", which is called \"node\" here",
        ),
        (
            "[process.web]\nwhere = { disk = { like = \"a(\" } }",
            "3: \"disk\" in [process.web] where must be a regular expression, such as \"ssd|nvme\"; \"a(\" is not: unclosed group",
        ),
        (
            "[process.web]\nwhere = { disk = { lik = \"a\" } }",
            "3: \"disk\" in [process.web] where has the unknown test \"lik\": write a value, or a test such as { in = […] }, { like = \"…\" }, { unlike = \"…\" }, { not = \"…\" } or { exists = true }",
        ),
        (
            "[process.web]\nwhere = { disk = { like = \"a\", not = \"b\" } }",
            "3: \"disk\" in [process.web] where must be a value, or a test such as { in = […] }, { like = \"…\" }, { unlike = \"…\" }, { not = \"…\" } or { exists = true }; it has several",
        ),
        (
            "[process.web]\nwhere = { disk = [] }",
            "3: \"disk\" in [process.web] where must list at least one value",
        ),
        (
            "[process.web]\nwhere = \"ssd\"",
            "3: \"where\" in [process.web] must be a table, such as { disk = \"ssd\" }; it is a string",
        ),
        (
            "[process.web]\nmax_per = { zone = 0 }",
            "3: \"zone\" in [process.web] max_per must be from 1 to 10000; it is 0",
        ),
        (
            "[process.web]\nunique = 1",
            "3: \"unique\" in [process.web] must be an attribute in quotes, such as \"node\"; it is a number",
        ),
        (
            "[process.web]\nprefer = { disk = { like = \"s.*\", weight = 101 } }",
            "3: \"weight\" in [process.web] prefer disk must be from 1 to 100; it is 101",
        ),
        (
            "[process.web]\nnear = { per = \"zone\" }",
            "3: \"near\" in [process.web] must name an app, such as { app = \"db\", per = \"zone\" }",
        ),
        (
            "[process.web]\nnear = [\"DB\"]",
            "3: \"near\" in [process.web] is not a valid app: app name \"DB\" has characters other than a-z, 0-9 and hyphen",
        ),
        (
            "[process.web]\nnear = { app = \"shop\", required = true }",
            "2: process web must be near shop, which is itself: the first instance could never be placed",
        ),
        (
            "[process.web]\npack = \"tight\"",
            "3: \"pack\" in [process.web] must be \"spread\" (the default) or \"binpack\"; it is \"tight\"",
        ),
        (
            "[process.web]\ncount = 2\neverywhere = true",
            "4: \"everywhere\" in [process.web] cannot be combined with \"count\": set the instance count in only one way",
        ),
        (
            "[process.web]\ncount = 2\nper_zone = 1",
            "4: \"per_zone\" in [process.web] cannot be combined with \"count\": set the instance count in only one way",
        ),
        (
            "[process.web]\ncount = 2\nexclusive = true",
            "3: \"count\" in [process.web] must be 1 or 0 with \"exclusive\", which allows at most one instance",
        ),
        (
            "[process.web]\neverywhere = true\nexclusive = true",
            "3: \"everywhere\" in [process.web] cannot be combined with \"exclusive\", which allows at most one instance: remove one of the two",
        ),
        (
            "[process.web]\neverywhere = true\nunique = \"node\"",
            "4: \"unique\" in [process.web] cannot be combined with \"everywhere\", which runs one instance on each node: remove it",
        ),
        (
            "[process.web]\nper_zone = 1\ngroup_by = \"rack\"",
            "4: \"group_by\" in [process.web] cannot be combined with \"per_zone\": remove one of the two",
        ),
        (
            "[process.web]\nreschedule = \"2x\"",
            "3: \"reschedule\" in [process.web] must be a duration with its unit, such as \"500ms\", \"10s\" or \"5m\"; it is \"2x\"",
        ),
        (
            "[process.web]\nvolumes = [{ path = \"/data\" }]",
            "3: a volume needs a name, such as \"data\", or tmpfs = \"64MB\"",
        ),
        ("[process.web]\nvolumes = [{ name = \"data\" }]", "3: a volume needs a path, such as \"/data\""),
        (
            "[process.web]\nvolumes = [{ name = \"Data\", path = \"/data\" }]",
            "3: \"name\" in [process.web] volumes must be at most 40 characters of a-z, 0-9 and hyphens; it is \"Data\"",
        ),
        (
            "[process.web]\nvolumes = [{ name = \"data\", path = \"data\" }]",
            "3: \"path\" in [process.web] volumes must be an absolute path, such as \"/data\"; it is \"data\"",
        ),
        (
            "[process.web]\nvolumes = [{ name = \"data\", path = \"/proc/x\" }]",
            "3: \"path\" in [process.web] volumes cannot be under /proc, which is reserved for the kernel; it is \"/proc/x\"",
        ),
        (
            "[process.web]\nvolumes = [{ name = \"data\", path = \"/etc/\" }]",
            "3: \"path\" in [process.web] volumes cannot be \"/etc\", which holds files managed by the node: use a subdirectory",
        ),
        (
            "[process.web]\nvolumes = [{ name = \"data\", path = \"/\" }]",
            "3: \"path\" in [process.web] volumes cannot be \"/\": it would hide the image",
        ),
        (
            "[process.web]\nvolumes = [{ name = \"data\", tmpfs = \"1MB\", path = \"/data\" }]",
            "3: \"tmpfs\" in [process.web] volumes cannot be combined with \"name\": a volume is either kept on disk, with a name, or a tmpfs",
        ),
        (
            "[process.web]\nvolumes = [{ tmpfs = \"1MB\", size = \"2MB\", path = \"/data\" }]",
            "3: \"size\" in [process.web] volumes cannot be combined with \"tmpfs\", which already sets the size: remove it",
        ),
        (
            "[process.web]\nvolumes = [{ name = \"a\", path = \"/data\" }, { tmpfs = \"1MB\", path = \"/data/\" }]",
            "3: there are two volumes at /data",
        ),
        (
            "[process.web]\nvolumes = [{ name = \"a\", path = \"/a\" }, { name = \"a\", path = \"/b\" }]",
            "3: the volume \"a\" is mounted twice",
        ),
        (
            "[process.web]\nper_zone = 1\nvolumes = [{ name = \"a\", path = \"/a\" }]",
            "4: \"volumes\" in [process.web] cannot be combined with \"per_zone\": a volume stays with its slot; use count",
        ),
        (
            "[process.a]\nvolumes = [{ name = \"d\", path = \"/d\" }]\n[process.b]\nvolumes = [{ name = \"d\", path = \"/d\" }]",
            "4: the volume \"d\" of process b is already used by a: a volume belongs to one process, unless each sets shared = true",
        ),
        (
            "[process.web]\nvolumes = [{ name = \"d\", path = \"/d\" }]\n[deploy]\nmax_surge = 1",
            "5: \"max_surge\" in [deploy] has no effect here: every process has a volume or is exclusive, so each instance is stopped before its successor starts; remove it",
        ),
        (
            "[process.web]\nexclusive = true\n[deploy]\nmax_surge = \"50%\"",
            "5: \"max_surge\" in [deploy] has no effect here: every process has a volume or is exclusive, so each instance is stopped before its successor starts; remove it",
        ),
        // Wrong types say what was expected, with an example.
        (
            "image = 1",
            "2: \"image\" at the top level must be an image name in quotes, such as \"shop:1.4\"; it is a number",
        ),
        (
            "env = \"a\"",
            "2: \"env\" at the top level must be a table, such as { LOG_LEVEL = \"info\" }; it is a string",
        ),
        ("[env]\nLIST = [\"a\"]", "3: \"LIST\" in [env] must be a string, such as \"info\"; it is a list"),
        (
            "process = []",
            "2: \"process\" at the top level must be a table, such as [process.web]; it is a list",
        ),
        (
            "[process]\ncommand = [\"/a\"]",
            "3: \"command\" in [process] belongs to a process: put it under [process.web]",
        ),
        (
            "[process]\nweb = 1",
            "3: \"web\" in [process] must be a table, such as [process.web]; it is a number",
        ),
        (
            "[process.web]\ncommand = [\"a\", 1]",
            "3: \"command\" in [process.web] must be a list of strings: item 2 is a number",
        ),
        (
            "[process.web]\ncount = 1.5",
            "3: \"count\" in [process.web] must be a whole number, such as 3; it is a number with a fraction",
        ),
        (
            "[process.web]\nmemory = 256",
            "3: \"memory\" in [process.web] must be a size with its unit in quotes, such as \"256MB\"; it is a number",
        ),
        (
            "[process.web]\ncpu = true",
            "3: \"cpu\" in [process.web] must be a number of cores in quotes, such as \"250m\" or \"2\"; it is true or false",
        ),
        (
            "[process.web]\nread_only = \"yes\"",
            "3: \"read_only\" in [process.web] must be true or false; it is a string",
        ),
        (
            "[process.web]\nhealth = { interval = 2 }",
            "3: \"interval\" in [process.web] health must be a duration with its unit in quotes, such as \"2s\"; it is a number",
        ),
        (
            "[route]\nhost = \"a.example\"",
            "2: \"route\" at the top level must be a list of tables, each written [[route]]; it is a table",
        ),
        (
            "[deploy]\nmax_surge = true",
            "3: \"max_surge\" in [deploy] must be a number of instances, such as 1, or a percentage in quotes, such as \"25%\"; it is true or false",
        ),
        ("[deploy]\nauto_revert = 1", "3: \"auto_revert\" in [deploy] must be true or false; it is a number"),
        // Values.
        (
            "image = \"a b\"",
            "2: \"image\" at the top level must be an image name, such as \"shop:1.4\"; it is \"a b\"",
        ),
        ("[build]\nstatic = \"\"", "3: \"static\" in [build] must name a folder; it is \"\""),
        (
            "image = \"a\"\n[build]\nstatic = \"p\"",
            "3: \"build\" at the top level cannot be combined with \"image\": an app is either built or given as an image",
        ),
        (
            "[process.web]\ncommand = []",
            "3: \"command\" in [process.web] must name a program, such as [\"/app/server\"]; it is empty",
        ),
        (
            "[process.web]\ncommand = [\"a\\u0000\"]",
            "3: \"command\" in [process.web] must not contain a NUL character",
        ),
        ("[process.web]\ncount = -1", "3: \"count\" in [process.web] must be from 0 to 10000; it is -1"),
        (
            "[process.web]\ncount = 10001",
            "3: \"count\" in [process.web] must be from 0 to 10000; it is 10001",
        ),
        (
            "[process.web]\ncount = 99999999999999999999999999999999999999999",
            "3: \"count\" in [process.web] must be from 0 to 10000; it is 99999999999999999999999999999999999999999",
        ),
        (
            "[process.web]\ncpu = \"0\"",
            "3: \"cpu\" in [process.web] must be from \"1m\" to \"1024\"; it is \"0\"",
        ),
        (
            "[process.web]\ncpu = \"2 cores\"",
            "3: \"cpu\" in [process.web] must be a number of cores, such as \"250m\", \"0.5\" or \"2\"; it is \"2 cores\"",
        ),
        (
            "[process.web]\ncpu = \"1\"\ncpu_max = \"500m\"",
            "4: \"cpu_max\" in [process.web] is below the CPU reservation: cpu_max is 500m, cpu is 1",
        ),
        (
            "[process.web]\nmemory = \"1MB\"",
            "3: \"memory\" in [process.web] must be from \"4MB\" to \"64TB\"; it is 1 MB",
        ),
        (
            "[process.web]\nmemory = \"99999999TB\"",
            "3: \"memory\" in [process.web] is too large: \"99999999TB\"",
        ),
        ("[process.web]\nport = 0", "3: \"port\" in [process.web] must be from 1 to 65535; it is 0"),
        ("[process.web]\nport = 65536", "3: \"port\" in [process.web] must be from 1 to 65535; it is 65536"),
        ("[process.web]\npids = 0", "3: \"pids\" in [process.web] must be from 1 to 4194304; it is 0"),
        (
            "[process.web]\nuserns = \"none\"",
            "3: \"userns\" in [process.web] must be \"private\" (the default) or \"host\"; it is \"none\"",
        ),
        (
            "[process.web]\nhealth = { http = \"healthz\" }",
            "3: \"http\" in [process.web] health must start with \"/\"; it is \"healthz\"",
        ),
        (
            "[process.web]\nhealth = { http = \"/a b\" }",
            "3: \"http\" in [process.web] health has the character ' ', which a request's path cannot have; it is \"/a b\"",
        ),
        (
            "[process.web]\nhealth = { http = \"/\", tcp = true }",
            "3: \"tcp\" in [process.web] health cannot be combined with \"http\": a process has one check",
        ),
        (
            "[process.web]\nhealth = { tcp = false }",
            "3: \"tcp\" in [process.web] health cannot be false: use http or command for another kind of check",
        ),
        (
            "[process.web]\nhealth = { grpc = false }",
            "3: \"grpc\" in [process.web] health cannot be false: use http or command for another kind of check",
        ),
        (
            "[process.web]\nhealth = { interval = \"1ms\" }",
            "3: \"interval\" in [process.web] health must be from \"100ms\" to \"1h\"; it is 1ms",
        ),
        (
            "[process.web]\nhealth = { grace = \"forever\" }",
            "3: \"grace\" in [process.web] health must be a duration with its unit, such as \"500ms\", \"10s\" or \"5m\"; it is \"forever\"",
        ),
        (
            "[process.web]\nhealth = { unhealthy = 0 }",
            "3: \"unhealthy\" in [process.web] health must be from 1 to 1000; it is 0",
        ),
        (
            "[process.web]\nhealth = { healthy = 0 }",
            "3: \"healthy\" in [process.web] health must be from 1 to 1000; it is 0",
        ),
        (
            "[process.web]\nliveness = { interval = \"5s\" }",
            "3: \"liveness\" in [process.web] defines no check: set http = \"/alive\", tcp = true or command = [\"…\"]",
        ),
        (
            "[process.worker]\nliveness = { http = \"/\" }",
            "2: [process.worker] has a health check by http but no port: add port = 8080",
        ),
        (
            "[process.worker]\nhealth = { http = \"/\" }",
            "2: [process.worker] has a health check by http but no port: add port = 8080",
        ),
        (
            "[process.web]\nstop = { signal = \"TREM\" }",
            "3: \"signal\" in [process.web] stop must be a signal that can stop a program, such as \"TERM\" or \"QUIT\"; it is \"TREM\"",
        ),
        (
            "[process.web]\nstop = { signal = \"sigterm\" }",
            "3: \"signal\" in [process.web] stop must be written in capitals, \"TERM\"; it is \"sigterm\"",
        ),
        (
            "[process.web]\nstop = { signal = \"STOP\" }",
            "3: \"signal\" in [process.web] stop freezes the program instead of ending it: \"STOP\"",
        ),
        (
            "[process.web]\nstop = { signal = \"RTMIN+31\" }",
            "3: \"signal\" in [process.web] stop must be a signal that can stop a program, such as \"TERM\" or \"QUIT\"; it is \"RTMIN+31\"",
        ),
        (
            "[process.web]\nstop = { grace = \"2h\" }",
            "3: \"grace\" in [process.web] stop must be from \"0s\" to \"1h\"; it is 2h",
        ),
        (
            "[process.Web_1]",
            "2: \"Web_1\" in [process] is not a valid process: process name \"Web_1\" has characters other than a-z, 0-9 and hyphen",
        ),
        (
            "[env]\n\"A=B\" = \"1\"",
            "3: \"A=B\" in [env] cannot be a variable's name: it has '=', white space or a control character",
        ),
        ("[env]\n\"\" = \"1\"", "3: \"\" in [env] must have a name of 1 to 256 characters"),
        ("[env]\nA = \"\\u0000\"", "3: \"A\" in [env] has a NUL character, which no variable can hold"),
        (
            "[env]\nPORT = \"80\"",
            "3: \"PORT\" in [env] is set by nodectl to the process's port: remove it, and write port = 8080 instead (process web)",
        ),
        (
            "[process.web]\nenv = { PORT = \"80\" }",
            "2: \"PORT\" in [process.web] env is set by nodectl to the process's port: remove it, and write port = 8080 instead",
        ),
        (
            "[[route]]",
            "2: a [[route]] needs a host, such as \"shop.example.com\", or a path, such as \"/api\"",
        ),
        (
            "[[route]]\nhost = \"https://a.example\"",
            "3: \"host\" in [[route]] must be a host name without a scheme; it is \"https://a.example\"",
        ),
        (
            "[[route]]\nhost = \"a.example:80\"",
            "3: \"host\" in [[route]] must be a host name without a port, such as \"a.example\"; it is \"a.example:80\"",
        ),
        (
            "[[route]]\nhost = \"a.example/x\"",
            "3: \"host\" in [[route]] must be a host name: write host = \"a.example\", path = \"/x\"",
        ),
        (
            "[[route]]\nhost = \"a.*.example\"",
            "3: \"host\" in [[route]] may have a wildcard only as its first label, as in \"*.example.com\"; it is \"a.*.example\"",
        ),
        (
            "[[route]]\nhost = \"a_b.example\"",
            "3: \"host\" in [[route]] must be a host name, such as \"shop.example.com\"; it is \"a_b.example\"",
        ),
        (
            "[[route]]\nhost = \"müller.example\"",
            "3: \"host\" in [[route]] must be written in its ASCII form, xn--…; it is \"müller.example\"",
        ),
        ("[[route]]\npath = \"api\"", "3: \"path\" in [[route]] must start with \"/\"; it is \"api\""),
        (
            "[[route]]\npath = \"/a/../b\"",
            "3: \"path\" in [[route]] has an empty segment, \".\" or \"..\"; it is \"/a/../b\"",
        ),
        (
            "[[route]]\npath = \"//\"",
            "3: \"path\" in [[route]] has an empty segment, \".\" or \"..\"; it is \"//\"",
        ),
        (
            "[[route]]\npath = \"/api/*\"",
            "3: \"path\" in [[route]] matches everything below it already: write it without \"*\"; it is \"/api/*\"",
        ),
        (
            "[[route]]\npath = \"/a%2fb\"",
            "3: \"path\" in [[route]] has the character '%', which a route's path cannot have; it is \"/a%2fb\"",
        ),
        (
            "[[route]]\npath = \"/\"\nprocess = \"wev\"",
            "2: the route */ targets process wev, which is not defined: did you mean \"web\"?",
        ),
        (
            "[process.web]\n[process.worker]\n[[route]]\npath = \"/\"\nprocess = \"worker\"",
            "4: the route */ targets process worker, which has no port: add port = 8080 to [process.worker]",
        ),
        (
            "[process.worker]\n[[route]]\npath = \"/\"",
            "3: no process has a port for this route: add port = 8080 to one",
        ),
        (
            "[[route]]\nhost = \"a.example\"\n[[route]]\nhost = \"A.example\"\npath = \"/\"",
            "4: the route a.example/ is already defined on line 2",
        ),
        (
            "[deploy]\nstrategy = \"fast\"",
            "3: \"strategy\" in [deploy] must be \"rolling\", \"recreate\", \"bluegreen\" or \"canary\"; it is \"fast\"",
        ),
        (
            "[deploy]\nmax_surge = \"25\"",
            "3: \"max_surge\" in [deploy] must be a number of instances, such as 1, or a percentage, such as \"25%\"; it is \"25\"",
        ),
        (
            "[deploy]\nmax_surge = \"200%\"",
            "3: \"max_surge\" in [deploy] must be at most \"100%\"; it is \"200%\"",
        ),
        (
            "[deploy]\nmax_surge = \"0%\"",
            "3: \"max_surge\" in [deploy] and max_unavailable cannot both be 0: nothing could ever be replaced",
        ),
        (
            "[deploy]\nstrategy = \"recreate\"\nmax_surge = 1",
            "4: \"max_surge\" in [deploy] cannot be used with strategy \"recreate\", which stops everything first: remove it",
        ),
        (
            "[[route]]\nhost = \"shop.Internal\"",
            "3: \"host\" in [[route]] must not end in \".internal\", which is reserved for service discovery; it is \"shop.Internal\"",
        ),
        (
            "[process.a]\nport = 1\n[process.b]\nport = 2\n[[tcp]]\nport = 5432",
            "6: a [[tcp]] must specify its process: add process = \"a\"; those with a port are a, b",
        ),
        ("[process.worker]\n[[tcp]]", "3: no process has a port for this [[tcp]]: add port = 5432 to one"),
        (
            "[process.worker]\n[[tcp]]\nprocess = \"worker\"",
            "3: [[tcp]] targets process worker, which has no port: add port = 5432 to [process.worker]",
        ),
        (
            "[process.postgres]\nport = 5432\n[[tcp]]\nprocess = \"postgers\"",
            "4: [[tcp]] targets process postgers, which is not defined: did you mean \"postgres\"?",
        ),
        (
            "[process.a]\nport = 1\n[[tcp]]\nport = 80",
            "5: \"port\" in [[tcp]] cannot be 80, which is reserved for HTTP: choose another, such as 8080",
        ),
        (
            "[process.a]\nport = 1\n[[tcp]]\nport = 70000",
            "5: \"port\" in [[tcp]] must be from 1 to 65535; it is 70000",
        ),
        (
            "[process.a]\nport = 1\n[[tcp]]\nport = 5\n[[tcp]]\nport = 6",
            "6: process a already has a [[tcp]] for its port: set target_port to reach another",
        ),
        (
            "[process.a]\nport = 1\n[process.b]\nport = 2\n[[tcp]]\nprocess = \"a\"\nport = 5\n[[tcp]]\nprocess = \"b\"\nport = 5",
            "9: port 5 is already used by process a: choose another",
        ),
        (
            "[process.a]\nport = 1\n[[tcp]]\nlisten = 5",
            "5: unknown key \"listen\" in [[tcp]]: known keys are process, port, target_port, public_port",
        ),
        ("[process.a]\ntcp = 5", "3: unknown key \"tcp\" in [process.a]: it belongs in [[tcp]]"),
        (
            "[deploy]\ndeadline = \"0s\"",
            "3: \"deadline\" in [deploy] must be from \"1s\" to \"24h\"; it is 0s",
        ),
    ]
}
