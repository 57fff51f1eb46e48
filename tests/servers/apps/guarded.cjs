// A Node.js app for the guards' scenarios. FAULT names the behaviour of its release; guarded_app.py is the same.
const fs = require("node:fs");
const http = require("node:http");
const { FAULT, VERSION, NEEDS, MAINTENANCE, KEY } = process.env;

if (FAULT === "migrates") fs.writeFileSync("/data/schema", VERSION);
if (fs.existsSync("/data/schema") && fs.readFileSync("/data/schema", "utf8") > VERSION) {
  throw new Error("the schema is newer than this code");
}

const blockForASecond = () => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 1000);

const serves = (url) =>
  new Promise((resolve) => {
    const request = http.get(url, { agent: false }, (response) => resolve(response.resume().statusCode === 200));
    request.on("error", () => resolve(false));
  });

async function statusOf(path) {
  while (fs.existsSync("/tmp/lock")) blockForASecond();
  if (path === "/import") {
    for (let row = 0; row < 50; row++) {
      fs.writeSync(1, `row ${row}\n`);
      blockForASecond();
    }
    fs.writeFileSync("/tmp/imported", "");
    return 200;
  }
  if (FAULT === "rejects") return 400;
  if (path === "/bug") return 500;
  if (path === `/api/${VERSION}`) return 200;
  if (path !== (FAULT === "moved" ? "/items" : "/")) return 404;
  if (FAULT === "login") return 401;

  const isBroken = ["errors", "migrates"].includes(FAULT) || fs.existsSync("/tmp/broken");
  if (isBroken || (NEEDS && !(await serves(NEEDS)))) return 500;
  return MAINTENANCE ? 503 : 200;
}

http
  .createServer(async (request, response) => {
    response.statusCode = await statusOf(request.url);
    response.end(KEY ?? VERSION);
  })
  .listen(8080);
