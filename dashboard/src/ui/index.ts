// The components that pages are built from.

export { type Tone, toast } from "~/lib/toast";
export * from "./Badge";
export * from "./Button";
export * from "./Command";
export * from "./chart/Chart";
export * from "./chart/MetricChart";
export * from "./chart/Sparkline";
export * from "./feedback";
export * from "./form/Field";
export * from "./form/Form";
export * from "./form/fields";
export * from "./form/filters";
export * from "./form/LabelsField";
export * from "./form/ListField";
export * from "./Logo";
export * from "./layout";
export * from "./Meter";
export * from "./overlay/Dialog";
export * from "./overlay/FormDialog";
export * from "./overlay/Menu";
export * from "./Time";
export * from "./table/selection";
export * from "./table/Table";
