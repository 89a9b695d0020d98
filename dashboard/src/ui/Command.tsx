// Text that the user copies.

import { Check, Copy } from "lucide-react";
import { useState } from "react";
import { toast } from "~/lib/toast";
import { Button } from "./Button";

/** Copies `text` to the clipboard. */
export function CopyButton({ text, label = "Copy" }: { text: string; label?: string }) {
  const [copied, setCopied] = useState(false);
  async function copy() {
    try {
      await navigator.clipboard.writeText(text);
      setCopied(true);
      setTimeout(() => setCopied(false), 2000);
    } catch {
      toast("Cannot copy: the browser denied access to the clipboard", "danger");
    }
  }
  return (
    <Button variant="ghost" small iconOnly icon={copied ? Check : Copy} onClick={copy}>
      {copied ? "Copied" : label}
    </Button>
  );
}

/** A shell command or a token, with a copy button that `label` names. */
export function Command({ text, label }: { text: string; label?: string }) {
  return (
    <div className="command">
      <pre>
        <code>{text}</code>
      </pre>
      <CopyButton text={text} label={label} />
    </div>
  );
}
