class CreateShop < ActiveRecord::Migration[6.1]
  def change
    create_table(:customers) { |table| table.text :last_item }
    create_table(:invoices) { |table| table.text :item }
  end
end
