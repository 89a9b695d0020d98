// Connects the properties of a request body to form fields.

import type { Schema } from "~/api";

type KeysOf<T, Value> = { [K in keyof T]-?: NonNullable<T[K]> extends Value ? K : never }[keyof T] &
  string;

/** An object in a request body. Its methods return the props of the field for one property. */
export class Binding<T> {
  readonly value: T;
  /** The object's JSON pointer in the request. */
  readonly pointer: string;
  private readonly onChange: (value: T) => void;

  constructor(value: T, pointer: string, onChange: (value: T) => void) {
    this.value = value;
    this.pointer = pointer;
    this.onChange = onChange;
  }

  /** Replaces some properties. */
  update(changes: Partial<T>) {
    this.onChange({ ...this.value, ...changes });
  }

  /** A property that shows `fallback` while it is unset. Emptying the field unsets it. */
  field<Value>(key: keyof T & string, fallback: Value) {
    return {
      name: `${this.pointer}/${key}`,
      value: (this.value[key] ?? fallback) as Value,
      onChange: (value: Value | undefined) =>
        this.onChange({
          ...this.value,
          [key]: value === "" || Number.isNaN(value) ? undefined : value,
        }),
    };
  }

  text(key: KeysOf<T, string>) {
    return this.field<string>(key, "");
  }

  number(key: KeysOf<T, number>) {
    return this.field(key, Number.NaN);
  }

  /** One of `values`, or unset. */
  choice<K extends KeysOf<T, string>>(key: K, values: (T[K] & string)[], unsetLabel = "Default") {
    return {
      ...this.text(key),
      options: [{ value: "", label: unsetLabel }, ...(values as string[])],
    };
  }

  /** On, off or unset. */
  toggle(key: KeysOf<T, boolean>) {
    const { name, value, onChange } = this.field<boolean | "">(key, "");
    return {
      name,
      value: String(value),
      onChange: (text: string) => onChange(text ? text === "true" : undefined),
      options: [
        { value: "", label: "Default" },
        { value: "true", label: "On" },
        { value: "false", label: "Off" },
      ],
    };
  }

  /** A nested object, which is unset when all its properties are. */
  child<K extends keyof T & string>(key: K) {
    const { name, value, onChange } = this.field(key, {} as NonNullable<T[K]>);
    return new Binding(value, name, (next) =>
      onChange(Object.values(next).some((it) => it != null) ? next : undefined),
    );
  }
}

/** Props of the parts of the VM form. */
export interface SpecProps {
  spec: Binding<Schema<"VmSpec">>;
  project: string;
  /** The VM that is being edited. */
  vm?: Schema<"VmView">;
}
