// Server-sent events as a gateway writes them: one line of data each, and the name before or behind it.

export interface ServerEvent {
  name: string;
  data: string;
}

/** Yield the whole events of a stream. One that is cut off is left out, and the next connection brings it again. */
export async function* eventsOf(pieces: AsyncIterable<string>): AsyncGenerator<ServerEvent, void> {
  let event = { name: "", data: "" };
  let unfinished = "";
  for await (const piece of pieces) {
    const lines = piece.split("\n");
    lines[0] = unfinished + lines[0];
    unfinished = lines.pop()!;
    for (const line of lines) {
      if (line.startsWith("event: ")) event.name = line.slice("event: ".length);
      else if (line.startsWith("data: ")) event.data = line.slice("data: ".length);
      else if (line === "") {
        if (event.data) yield event;
        event = { name: "", data: "" };
      }
    }
  }
}
