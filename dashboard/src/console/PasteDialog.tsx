// Sends text to a guest. It needs no clipboard permission, and works with a phone's keyboard.

import { useState } from "react";
import { FormDialog, TextArea } from "~/ui";
import type { ConsoleScreen } from "./connection";

interface PasteProps {
  screen: ConsoleScreen;
  disabledReason: string | false;
  onClose: () => void;
}

/** Asks for text and types it into `screen`. */
export function PasteDialog({ screen, ...dialog }: PasteProps) {
  const [text, setText] = useState("");
  const layout = screen.press ? " The guest must use the US keyboard layout." : "";
  return (
    <FormDialog title="Paste" submitLabel="Send" onSubmit={() => screen.paste(text)} {...dialog}>
      <TextArea
        label="Text"
        hint={`A line break presses Enter.${layout}`}
        required
        autoCapitalize="off"
        value={text}
        onChange={setText}
      />
    </FormDialog>
  );
}
