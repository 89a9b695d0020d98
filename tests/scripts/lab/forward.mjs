// Forwards a TCP port on this machine's loopback interface to the API of a member in a lab.
//
//   node forward.mjs LAB MEMBER_NUMBER [PORT [SUBNET]]
//
// Needs root. Prints the port, which is PORT if that is free. TLS passes through unchanged.
// SUBNET is 1 for the second lab of a federation.
// The listening socket is handed to a child process in the lab's network namespace, so the machine
// needs no route to the lab, and removing the lab also stops the child.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { connect, createServer } from "node:net";

const [lab, member, port = "0", subnet = "0"] = process.argv.slice(2);

if (process.send) {
  const [, server] = await once(process, "message");
  server.on("connection", (client) => {
    const host = `10.77.${subnet}.${10 + Number(member)}`;
    const api = connect({ host, port: 7411, noDelay: true });
    client.setNoDelay().pipe(api).pipe(client);
    client.on("error", () => {}).on("close", () => api.destroy());
    api.on("error", () => client.destroy());
  });
  process.send("ready");
} else {
  const server = createServer();
  const listen = (number) => once(server.listen(number, "127.0.0.1"), "listening");
  await listen(Number(port)).catch(() => listen(0));
  const command = [`--net=/run/netns/nc-${lab}`, process.execPath, ...process.argv.slice(1)];
  const stdio = ["ignore", "ignore", "ignore", "ipc"];
  const child = spawn("nsenter", command, { detached: true, stdio });
  child.on("exit", () => {
    throw new Error(`cannot enter the network namespace of lab ${lab}`);
  });
  child.send("listen", server);
  await once(child, "message");
  process.stdout.write(`${server.address().port}\n`, () => process.exit());
}
