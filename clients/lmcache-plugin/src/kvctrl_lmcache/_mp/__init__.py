"""The connector for MP servers. In-process engines use none of this."""
