// Finds the problems of a server, tenant or other subject. All texts come from the replica, as in kvctrld status.

// indexProblems returns a function that lists the problems of one subject, such as ("MP server", "mp-1").
export function indexProblems(problems) {
  const bySubject = new Map();
  const add = (kind, name, problem) => {
    const key = kind + "\n" + name;
    bySubject.set(key, [...bySubject.get(key) ?? [], problem]);
  };
  for (const {kind, subjects = [], code, urgent, advice, subject_detail: detail} of problems) {
    for (const subject of subjects) {
      const problem = {code, urgent, advice: subject.advice ?? advice, detail: subject.detail ?? detail};
      if (kind === "worker") { // A worker's problem also belongs to its engine.
        const [, engine, worker] = /^(.*)\/(.*)$/s.exec(subject.name);
        add("engine", engine, {...problem, detail: `worker ${worker}: ${problem.detail}`});
      } else {
        add(kind, subject.name, problem);
      }
    }
  }
  return (kind, name) => bySubject.get(kind + "\n" + name) ?? [];
}

export const isUrgent = problem => problem.urgent;

// severity orders rows: 2 with a problem, 1 with only notices, and otherwise 0.
export const severity = problems => problems.some(isUrgent) ? 2 : Math.sign(problems.length);

// countAffected returns the number of subjects of a kind that have an urgent problem.
export const countAffected = (problems, kind) =>
  new Set(problems.filter(p => p.urgent && p.kind === kind).flatMap(p => p.subjects.map(s => s.name))).size;
