// Compact controls for toolbars. Their labels are for screen readers.

import { Search } from "lucide-react";
import { type ComponentProps, useEffect, useEffectEvent, useRef, useState } from "react";
import { useShortcut } from "~/lib/hooks";

const SEARCH_DELAY_MS = 200;

type Choice<Value> = { value: Value; label: string; disabled?: boolean };

/** The options of a control. A plain string is its own label. */
export type Choices<Value extends string> = readonly (Value | Choice<Value>)[];

interface ChoiceProps<Value extends string> {
  label?: string;
  value: Value;
  onChange: (value: NoInfer<Value>) => void;
  options: Choices<Value>;
}

function labelled<Value extends string>(options: Choices<Value>): Choice<Value>[] {
  return options.map((it) => (typeof it === "string" ? { value: it, label: it } : it));
}

/** A drop-down list. It also shows a value that is not among the options. */
export function Select<Value extends string>({
  label,
  value,
  onChange,
  options,
  ...select
}: ChoiceProps<Value> & Omit<ComponentProps<"select">, "value" | "onChange">) {
  const choices = labelled(options);
  return (
    <select
      className="input"
      aria-label={label}
      {...select}
      value={value}
      onChange={(event) => onChange(event.target.value as Value)}
    >
      {!choices.some((it) => it.value === value) && (
        <option value={value}>{value || "Select…"}</option>
      )}
      {choices.map((it) => (
        <option key={it.value} value={it.value} disabled={it.disabled}>
          {it.label}
        </option>
      ))}
    </select>
  );
}

/** A few choices side by side. */
export function Segmented<Value extends string>({
  label,
  value,
  onChange,
  options,
}: ChoiceProps<Value>) {
  return (
    <fieldset className="segmented" aria-label={label}>
      {labelled(options).map((it) => (
        <button
          key={it.value}
          type="button"
          disabled={it.disabled}
          aria-pressed={it.value === value}
          onClick={() => onChange(it.value)}
        >
          {it.label}
        </button>
      ))}
    </fieldset>
  );
}

/** A search box that reports its text after a pause in typing. The `/` key focuses it. */
export function SearchInput({
  label,
  placeholder = label,
  value,
  onChange,
}: {
  label: string;
  placeholder?: string;
  value: string;
  onChange: (value: string) => void;
}) {
  const ref = useRef<HTMLInputElement>(null);
  const [text, setText] = useState(value);
  useShortcut("/", () => ref.current?.focus());
  useEffect(() => {
    if (document.activeElement !== ref.current) setText(value);
  }, [value]);
  const report = useEffectEvent((next: string) => next !== value && onChange(next));
  useEffect(() => {
    const timer = setTimeout(() => report(text), SEARCH_DELAY_MS);
    return () => clearTimeout(timer);
  }, [text]);
  return (
    <div className="search">
      <Search />
      <input
        ref={ref}
        className="input"
        type="search"
        spellCheck={false}
        aria-label={label}
        placeholder={placeholder}
        value={text}
        onChange={(event) => setText(event.target.value)}
      />
    </div>
  );
}
