// See test_libraries.py.
const [url, body] = process.argv.slice(2);
const watch = await fetch(`${url}/v1/watch?key=k`);
const show = async (path, options) => {
  const reply = await fetch(url + path, options);
  console.log(reply.status, await reply.text());
};
await show("/v1/kv/k?forward=1", { method: "PUT", body });
await show("/v1/kv/k");
await show("/v1/kv/k?forward=1", { method: "PUT", body, headers: { "If-None-Match": "*" } });
let text = "";
for await (const part of watch.body.pipeThrough(new TextDecoderStream())) {
  text += part;
  if (/^data: .*\n/m.test(text)) break;
}
console.log(text.match(/^data: .*/m)[0]);
await show("/v1/kv/k", { method: "PUT", body });
